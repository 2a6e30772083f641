"""Starting the process of a shared directory's node, and reading its report."""

import asyncio
import contextlib
import fcntl
import json
import os
import posix
import signal
import socket
import time
from typing import Final

import msgspec

from aegis_replication import errors
from aegis_replication._base.forks import close_socket_on_fork
from aegis_replication._base.thread_pool import run_in_thread
from aegis_replication._server.sharing.wishes import Wishes
from aegis_replication.errors import AegisError, ConfigError, NodeFailed, StorageError, Unavailable
from aegis_replication.storage.sharing import PROCESS_NAME, SharedFiles

ORDER_VARIABLE: Final = "AEGIS_SHARED_NODE"
"""In the node's process, the environment variable with its `Order`."""

REPORT_DESCRIPTOR, LOCK_DESCRIPTOR = 3, 4

_TAKEOVER: Final = b"+"  # may precede the report's line

# The first fork detaches the node, so that no server takes it for one of its workers. Such a server also lets its
# children inherit its listening sockets, which the node must not keep open. Start-up hooks, such as a debugger's, have
# run by then. Most of their descriptors aren't inheritable. The owner of one that is must not find a data file in its
# place, so the numbers stay taken. A hook's watchdog thread wouldn't survive the fork, and the node would wait for it.
_BOOTSTRAP: Final = f"""import contextlib, faulthandler, json, os, sys
faulthandler.cancel_dump_traceback_later()
os.fork() and os._exit(0)
for each in map(int, os.listdir("/dev/fd")):
    with contextlib.suppress(OSError):
        if each > {LOCK_DESCRIPTOR} and os.get_inheritable(each):
            os.dup2(0, each, inheritable=False)
sys.path[:] = json.loads(os.environ["{ORDER_VARIABLE}"])["wishes"]["code"]["import_path"]
from aegis_replication._server.shared_node import main
main()"""


class Order(msgspec.Struct, frozen=True):
    """The directory and the wishes that a starter passes to the node's process."""

    root: str
    wishes: Wishes
    required: tuple[str, ...] = ()  # the classes that it must import; the others may belong to a removed release
    given_ns: int = msgspec.field(default_factory=time.time_ns)


class Launch:
    """A node's process that is starting. It keeps a copy of `start_lock` until it serves. Raises OSError."""

    def __init__(self, files: SharedFiles, order: Order, start_lock: int) -> None:
        self._files, python = files, order.wishes.code.python
        self.has_taken_over = False  # whether it has stopped a running node
        self._report, far = socket.socketpair()
        close_socket_on_fork(self._report)
        with far, contextlib.ExitStack() as copies, contextlib.ExitStack() as on_error:
            on_error.enter_context(self._report)
            actions: list[tuple[int | str, ...]] = []
            for source, target in ((far.fileno(), REPORT_DESCRIPTOR), (start_lock, LOCK_DESCRIPTOR)):
                # A copy above the targets, so that no action overwrites the source of the next.
                copies.callback(os.close, copy := fcntl.fcntl(source, fcntl.F_DUPFD_CLOEXEC, LOCK_DESCRIPTOR + 1))
                actions.append((os.POSIX_SPAWN_DUP2, copy, target))
            # Debuggers replace `os.posix_spawn` to follow a program's children. The node isn't one: it would wait for a
            # debugger to attach, and stop with it, while other processes need it.
            self._pid = posix.posix_spawn(
                python,
                [python, "-P", "-c", _BOOTSTRAP, PROCESS_NAME, files.root],
                {**os.environ, ORDER_VARIABLE: json.dumps(msgspec.to_builtins(order))},
                file_actions=[
                    *actions,
                    # With the program's own output, a parent that reads it would wait for the node.
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                    (os.POSIX_SPAWN_OPEN, 2, files.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
                ],
                setpgroup=0,  # Ctrl-C is meant for the program
                setsigmask=(),
                setsigdef=(signal.SIGTERM, signal.SIGCHLD),
            )
            on_error.pop_all()

    async def wait_ready(self) -> None:
        """Wait for the node's report, and raise its error if it has failed."""
        reaped, line = run_in_thread(_reap, self._pid), b""
        with self._report as report:
            report.setblocking(False)
            while not line.endswith(b"\n") and (data := await asyncio.get_running_loop().sock_recv(report, 4096)):
                line += data
        await reaped
        self.has_taken_over, line = line.startswith(_TAKEOVER), line.removeprefix(_TAKEOVER)
        if not line.endswith(b"\n"):
            raise Unavailable(f"the node of {self._files.root} has ended while it started: see {self._files.log}")
        if failure := json.loads(line):
            raise _error_of(*failure)


def report_takeover() -> None:
    """In the node's process, tell its starter that it has stopped a running node."""
    with contextlib.suppress(OSError):
        os.write(REPORT_DESCRIPTOR, _TAKEOVER)


def report(error: BaseException | None) -> None:
    """In the node's process, tell its starter whether the node runs. That reads only the first report, if any."""
    failure = None if error is None else (type(error).__name__, str(error))
    with contextlib.suppress(OSError):
        os.write(REPORT_DESCRIPTOR, json.dumps(failure).encode() + b"\n")


def _error_of(name: str, message: str) -> AegisError:
    """Return the error that a node has reported, as the nearest class that takes only a message."""
    known = getattr(errors, name, NodeFailed)
    for kind in (errors.DirectoryInUse, errors.WrongIdentity, StorageError, errors.IncompatibleVersion, ConfigError):
        if issubclass(known, kind):
            return kind(message)
    return NodeFailed(message)


def _reap(pid: int) -> None:
    """Wait for a child process, unless the program's own handler has done that."""
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)
