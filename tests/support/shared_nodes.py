"""Find, kill and wait for the node of a shared directory, which is no child of the test's process."""

import contextlib
import fcntl
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.waiting import until


def node_processes(directory: Path) -> list[int]:
    """Return the ids of the processes that `ps` shows as the node of `directory`, also while they start."""
    return [pid for pid, command in _commands() if command.rstrip().endswith(f" aegis-shared-node {directory}")]


def processes_naming(directory: Path) -> list[int]:
    """Return the ids of all processes whose command line contains `directory`."""
    return [pid for pid, command in _commands() if f" {directory}" in command]


def node_of(directory: Path) -> int:
    """Return the process id of the only node of `directory`, once a node that was replaced has exited."""

    def only_node() -> int | None:
        pid, *others = node_processes(directory)
        return None if others else pid

    return until("only one node runs", only_node)


def kill_nodes(directory: Path) -> bool:
    """Send SIGKILL to the node of `directory`, and return whether there was one."""
    pids = node_processes(directory)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    return bool(pids)


def wait_ended(directory: Path) -> None:
    """Wait until no node of `directory` runs, without asking it to stop."""
    until("the node ends", lambda: not node_processes(directory) and _is_free(directory / "lock"))


@contextlib.contextmanager
def no_node_left(directory: Path) -> Iterator[Path]:
    """Yield `directory`, and kill the node that a failed test may leave there."""
    try:
        yield directory
    finally:
        kill_nodes(directory)


def _is_free(lock: Path) -> bool:
    """Return whether no process has locked a file. An ending process loses its command line before its locks."""
    with lock.open("rb") as file, contextlib.suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return True
    return False


def _commands() -> Iterator[tuple[int, str]]:
    """Yield the id and the command line of each process. Containers often lack `ps`, and macOS lacks /proc."""
    if not os.path.isdir("/proc/self"):
        listed = subprocess.run(["ps", "-Aww", "-o", "pid=,args="], capture_output=True, check=True).stdout
        for pid, _, command in (os.fsdecode(line).strip().partition(" ") for line in listed.splitlines()):
            if pid.isdigit():
                yield int(pid), command
        return
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            yield int(pid), os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).replace("\0", " ")
