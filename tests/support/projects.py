"""A directory in which tests run an application's commands and servers, as its developer would."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import until

DOCS = Path(__file__).parents[2] / "docs"


class Project:
    """A reader's directory. Its commands inherit no settings, so they can't reach the developer's own clusters."""

    def __init__(self, directory: Path, python: Path = Path(sys.executable)) -> None:
        self.directory = directory
        self.environment = {
            "PATH": f"{python.parent}:{os.environ['PATH']}",
            "TMPDIR": str(directory),
            "XDG_RUNTIME_DIR": str(directory),
        }
        self.processes: list[subprocess.Popen[bytes]] = []

    def copy_files(self, page: str) -> str:
        """Save each Python block of a page under the name in its first line, and return the page's text."""
        text = (DOCS / page).read_text(encoding="utf-8")
        for source, name in re.findall(r"^```python[^\n]*\n(# ([\w/]+\.py)\n.*?)^```", text, re.MULTILINE | re.DOTALL):
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(source)
        return text

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command, and capture its standard output."""
        return subprocess.run(
            ["bash", "-c", command], cwd=self.directory, env=self.environment, stdout=subprocess.PIPE, text=True
        )

    def start(self, command: str) -> Callable[[], str]:
        """Start a shell command in the background, and return a function that reads its output so far."""
        log = self.directory / f"{len(self.processes)}.log"
        self.processes.append(
            subprocess.Popen(
                ["bash", "-c", f"exec {command} >{log.name} 2>&1"],
                cwd=self.directory,
                env=self.environment,
                start_new_session=True,
            )
        )
        log.touch()
        return log.read_text

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace a text in a file, at once, so that a reloader never reads half of it."""
        text = (self.directory / name).read_text()
        assert old in text
        (self.directory / "edited").write_text(text.replace(old, new))
        (self.directory / "edited").replace(self.directory / name)

    def shared_nodes(self) -> list[int]:
        """Return the ids of the processes that run the node of the shared directory `data`."""
        arguments, found = f"\0aegis-shared-node\0{self.directory / 'data'}\0".encode(), []
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (path / "cmdline").read_bytes().endswith(arguments):
                    found.append(int(path.name))
        return found

    def stop(self, process: subprocess.Popen[bytes]) -> int:
        """Press Ctrl-C in a server's terminal, wait until its shared node has ended too, and return its exit code."""
        assert self.shared_nodes()
        os.killpg(process.pid, signal.SIGINT)
        until("the server has ended", lambda: process.poll() is not None)
        until("the node has ended", lambda: not self.shared_nodes())
        return process.returncode

    def close(self) -> None:
        """End all processes that were started, and the shared node."""
        for process in reversed(self.processes):
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(30)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        for pid in self.shared_nodes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
