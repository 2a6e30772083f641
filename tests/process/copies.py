"""Run `aegis` by forking a process that has already imported it, because importing takes longer than most commands.

Each copy is a separate process with its own arguments, environment, files and exit code. Run as a program, this file is
the process that is forked.
"""

import atexit
import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import aegis_replication
from aegis_replication._classes.member_programs import describe_commands
from aegis_replication._core.keys.shards.factory import shard_machine
from tests.process import launch_node

PAUSE_SECONDS = 0.01
# The modules that a copy can run as `python -m` does.
PROGRAMS = ("aegis_replication.cli.main", "aegis_replication._tools.verify.faulty_node")
# Most copies need none of these, and parts of contrib can be imported only in a configured Django project.
NOT_IMPORTED = ("_base.system.windows", "contrib", "simulation", "testing", "transport.grpc")


class Copy:
    """A forked process, with the parts of subprocess.Popen that the tests need."""

    def __init__(self, original: "Original", pid: int) -> None:
        self._original, self.pid = original, pid
        self.returncode: int | None = None
        self._lock = threading.Lock()  # an exit code can be fetched only once

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        with self._lock:
            if self.returncode is None:
                self.returncode, cpu_seconds = self._original.ask({"ended": self.pid})
                self._original.cpu_seconds += cpu_seconds
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process, and return its exit code. Raise subprocess.TimeoutExpired after the timeout."""
        deadline = time.monotonic() + (timeout if timeout is not None else threading.TIMEOUT_MAX)
        while (code := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("aegis", timeout or 0)
            time.sleep(PAUSE_SECONDS)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)


class Original:
    """The process that is forked. It starts when the first copy is needed, and ends with the test process."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None
        self._lock = threading.Lock()
        # The CPU time of the ended copies, which getrusage reports only after `end`.
        self.cpu_seconds = 0.0

    def ask(self, question: Mapping[str, object]) -> Any:
        """Send a one-line request, and return the one-line reply."""
        with self._lock:
            if self._process is None:
                self._process = subprocess.Popen(
                    [sys.executable, "-m", __name__],
                    cwd=Path(__file__).parents[2],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            assert self._process.stdin is not None
            assert self._process.stdout is not None
            print(json.dumps(question), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())

    def start(
        self,
        words: Sequence[str],
        environment: Mapping[str, str],
        out: Path,
        err: Path,
        stdin: Path | None = None,
        *,
        module: str = "",
    ) -> Copy:
        """Run `aegis`, or a `module` of PROGRAMS, with the given arguments, and append its output to the files."""
        files = [str(stdin or os.devnull), str(out), str(err)]
        pid = self.ask({"words": list(words), "environment": dict(environment), "files": files, "module": module})
        assert pid is not None
        return Copy(self, pid)

    def run(
        self, *words: str | bytes, stdin: bytes = b"", timeout: float, text: bool = False, **environment: str
    ) -> subprocess.CompletedProcess[Any]:
        """Run a command like subprocess.run, with `environment` added to that of this process."""
        with tempfile.TemporaryDirectory() as directory:
            given, out, err = (Path(directory) / name for name in ("in", "out", "err"))
            given.write_bytes(stdin)
            copy = self.start([os.fsdecode(word) for word in words], {**os.environ, **environment}, out, err, given)
            try:
                code = copy.wait(timeout)
            finally:
                copy.kill()
            read = Path.read_text if text else Path.read_bytes
            return subprocess.CompletedProcess(words, code, read(out), read(err))

    def end(self) -> None:
        """End this process, but not the copies that are still running."""
        if self._process is not None:
            self._process.communicate()
            self.cpu_seconds = 0.0


ORIGINAL = Original()


def read_program() -> None:
    """Import all that a node or a command may use, and fill the cache of command descriptions."""
    for module in pkgutil.walk_packages(aegis_replication.__path__, "aegis_replication."):
        if module.name.removeprefix("aegis_replication.").startswith(NOT_IMPORTED):
            continue
        try:
            importlib.import_module(module.name)
        except ModuleNotFoundError as error:
            if error.name != "rocksdict":  # which has no wheel for the newest Python
                raise
    for extra in ("cyclopts", "rich.console", "uvloop"):
        if importlib.util.find_spec(extra.partition(".")[0]) is not None:
            importlib.import_module(extra)
    describe_commands(shard_machine())
    gc.freeze()


def copy_on_demand() -> dict[str, Any]:
    """Serve requests for ever. In each forked copy, return the request that describes it."""
    while line := sys.stdin.readline():
        asked = json.loads(line)
        if "ended" in asked:
            pid, status, usage = os.wait4(asked["ended"], os.WNOHANG)
            answer = (os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime) if pid else (None, 0.0)
        else:
            answer = os.fork()
            if answer == 0:
                return asked
        print(json.dumps(answer), flush=True)
    sys.exit()


def become(words: list[str], environment: dict[str, str], files: list[str]) -> None:
    """Set up this process as subprocess.Popen sets up a new one."""
    os.setsid()
    for number, path in enumerate(files):
        opened = os.open(path, os.O_RDONLY if number == 0 else os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
        os.dup2(opened, number)
        os.close(opened)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = ["aegis", *words]


def run(module: str) -> None:
    """Run `module` as the main program, or launch_node.py if none is given."""
    if not module:
        sys.exit(launch_node.run())
    for name in PROGRAMS:
        del sys.modules[name]  # runpy warns of a program that is imported already
    runpy.run_module(module, run_name="__main__")


def end_early(codes: list[int]) -> None:
    """End a copy with its exit code, if it has one, before Python frees all modules: that costs more than a command."""
    if codes:
        gc.collect()
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(codes[0])


if __name__ == "__main__":
    exit_codes: list[int] = []
    atexit.register(end_early, exit_codes)  # it runs once threads have ended, after the handlers that a copy adds
    read_program()
    wanted = copy_on_demand()
    become(wanted["words"], wanted["environment"], wanted["files"])
    try:
        run(wanted["module"])
    except SystemExit as ending:
        if isinstance(ending.code, int):
            exit_codes.append(ending.code)
        raise
