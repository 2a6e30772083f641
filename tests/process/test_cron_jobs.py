"""Short processes take a lock on one directory in turns, as cron starts them, and some are killed."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from aegis_replication import sync
from tests.support.shared_nodes import kill_nodes, no_node_left, node_processes, processes_naming
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="uses /proc")
long = pytest.mark.long

TTL = 3  # `aegis lock` stops its command if a renewal is a fifth of this late
REFUSED = 5

# The file lock fails if two runs overlap. A run ends when its input does.
WORK = """
import fcntl, sys
with open(sys.argv[1] + ".running", "w") as running:
    fcntl.flock(running, fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("working", flush=True)
    sys.stdin.read()
"""
PROGRAM = f"""
import sys
from aegis_replication import sync
with sync.open(sys.argv[1], shared=sys.argv[2] == "shared", timeout={HUNG_SECONDS}) as db:
    try:
        with db.lock("nightly", ttl={TTL}, timeout=0):
            exec({WORK!r})
    except sync.NotAcquired:
        sys.exit({REFUSED})
"""


def lock_command(directory, *command):
    options = "--wait", "0", "--ttl", str(TTL), "--timeout", str(HUNG_SECONDS), "--directory", directory
    return sys.executable, "-m", "aegis_replication.cli.main", "lock", "nightly", *options, "--", *command


def start(kind, directory):
    words = sys.executable, "-c", PROGRAM, directory, kind
    if kind == "command":
        words = lock_command(directory, sys.executable, "-c", WORK, directory)
    return subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


def run(kind, directory):
    """Return the exit code and the output of a run that ends by itself."""
    with start(kind, directory) as process:
        output, _ = process.communicate(timeout=HUNG_SECONDS)
    return process.returncode, output


def kill(directory, *, with_node):
    """Kill all processes of a run at once, so that none releases the lock, and return when they have ended."""

    def victims():
        return {*processes_naming(directory)} - {*([] if with_node else node_processes(directory))}

    for number in signal.SIGSTOP, signal.SIGKILL:
        for pid in victims():
            with suppress(ProcessLookupError):
                os.kill(pid, number)
    until("the run ends", lambda: not victims())


@pytest.fixture
def directory(tmp_path):
    with no_node_left(tmp_path / "data") as path:
        with sync.open(path) as db:
            db.put("created", "")
        yield path


@pytest.mark.long
@pytest.mark.parametrize(
    ("kinds", "kills_node"),
    [
        (["command"], [False]),
        pytest.param(["plain"] * 2, [True] * 2, marks=long),
        pytest.param(["shared"] * 2, [False, True], marks=long),
        pytest.param(["command", "plain", "shared"], [True] * 3, marks=long),
    ],
    ids=["command", "plain", "shared", "mixed"],
)
def test_run_gets_the_lock_one_ttl_after_a_kill_and_never_beside_another(directory, kinds, kills_node):
    for kind, next_kind, with_node in zip(kinds, [*kinds[1:], kinds[0]], kills_node, strict=True):
        assert run(kind, directory) == (0, b"working\n")
        until("nothing keeps running", lambda: not processes_naming(directory))

        with start(kind, directory) as holder:
            assert holder.stdout.readline() == b"working\n"
            if kind != "plain":
                assert run(kind, directory) == (REFUSED, b"")
            kill(directory, with_node=with_node)
        lapsed_at = time.monotonic() + TTL
        until("the ttl has passed", lambda at=lapsed_at: time.monotonic() > at and not processes_naming(directory))

        assert run(next_kind, directory) == (0, b"working\n")

    until("nothing keeps running", lambda: not processes_naming(directory))


@long
def test_lock_command_neither_waits_for_nor_stops_a_node_that_its_job_has_started(directory, tmp_path):
    job = "import sys, aegis_replication.sync as s; print(s.open(sys.argv[1], shared=True).increment('n'), flush=True)"
    with no_node_left(tmp_path / "other") as other:
        words = lock_command(directory, sys.executable, "-c", f"{job}; input()", other)
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline() == b"1\n"
            with sync.open(other, shared=True, timeout=HUNG_SECONDS) as application:
                node = node_processes(other)
                process.terminate()

                assert process.wait(HUNG_SECONDS) == -signal.SIGTERM
                assert run("command", directory) == (0, b"working\n")
                assert (application.increment("n"), node_processes(other)) == (2, node)


@long
def test_live_holder_keeps_its_lock_when_the_node_is_killed(directory):
    with sync.open(directory, shared=True, timeout=HUNG_SECONDS) as db, db.lock("nightly", ttl=600) as held:
        assert kill_nodes(directory)

        assert run("command", directory) == (REFUSED, b"")
        assert db.batch().fence(held).put("report", "done").commit()


def test_node_leaves_the_descriptors_of_a_startup_hook_alone_and_evades_a_debugger(directory, tmp_path, monkeypatch):
    hook = "import faulthandler, os\nos.open(__file__, os.O_RDONLY)\nfaulthandler.dump_traceback_later(600)\n"
    (tmp_path / "sitecustomize.py").write_text(hook)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(os, "posix_spawn", None)  # a debugger's replacement would make the node wait for it
    with (tmp_path / "listener").open("w") as inherited:
        os.set_inheritable(inherited.fileno(), True)

        with sync.open(directory, shared=True, timeout=HUNG_SECONDS):
            (node,) = node_processes(directory)
            files = set()
            for link in Path(f"/proc/{node}/fd").iterdir():
                with suppress(FileNotFoundError):
                    files.add(link.readlink().name)

    assert files & {"sitecustomize.py", "listener"} == {"sitecustomize.py"}
