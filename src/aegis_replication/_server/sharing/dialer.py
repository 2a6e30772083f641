"""The connections to the node of a shared directory. Whoever finds no suitable node running starts one."""

import asyncio
import contextlib
import fcntl
import json
import os
import signal
import socket
import sys
from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec

from aegis_replication import errors
from aegis_replication._base.forks import cancel_close_on_fork, close_file_on_fork, close_socket_on_fork
from aegis_replication._base.thread_pool import run_in_thread
from aegis_replication._client.client import TcpDialer
from aegis_replication._client.rpc.channel import SocketChannel
from aegis_replication._client.rpc.links import Channel, Link
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._server.sharing.wishes import Wishes
from aegis_replication.errors import AegisError, ConfigError, NodeFailed, StorageError, Unavailable
from aegis_replication.storage import sharing
from aegis_replication.storage.directory import (
    IDENTITY_NAME,
    has_identity,
    make_directories,
    storage_errors,
)
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.sharing import KEEPING, SharedFiles
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies, connect_socket

ORDER_VARIABLE: Final = "AEGIS_SHARED_NODE"
"""In the node's process, the environment variable with its directory, import path and wishes."""

REPORT_DESCRIPTOR, LOCK_DESCRIPTOR = 3, 4

# The first fork detaches the node, so that no server takes it for one of its workers. Such a server also lets its
# children inherit its listening sockets, which the node must not keep open.
_BOOTSTRAP: Final = f"""import json, os, sys
os.fork() and os._exit(0)
os.closerange({LOCK_DESCRIPTOR + 1}, max(map(int, os.listdir("/dev/fd"))) + 1)
sys.path[:] = json.loads(os.environ["{ORDER_VARIABLE}"])["path"]
from aegis_replication._server.shared_node import main
main()"""

_POLL_SECONDS: Final = 0.01


class SharedDialer(TcpDialer):
    """Connects a client to the node of the directory `root`, whatever the address. Only it `creates` a missing one."""

    def __init__(self, root: str, wishes: Wishes, cluster: str = "", *, creates: bool = True) -> None:
        super().__init__(cluster)
        self.files, self._wishes, self._creates = SharedFiles(root), wishes, creates
        self._import_path = [os.path.abspath(each) for each in sys.path]  # the working directory may change

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to the node. Raises what `ensure_node` raises, and Unavailable."""
        await self.ensure_node()
        try:
            async with asyncio.timeout(timeout):
                connected = sharing.connect(self.files.clients, 0)
                return await connect_socket(connected, self.files.root, self._hello, on_replies, on_lost)
        except OSError as error:
            raise Unavailable(f"the node of {self.files.root} doesn't answer ({error!r}): try again") from None

    async def open_channel(self, login: Login, link: Link, seconds: float) -> Channel | None:
        """Return a caller's socket to the node; None under gevent, whose sockets differ."""
        if "gevent.monkey" in sys.modules:
            return None
        connect = partial(sharing.connect, self.files.clients, seconds)
        return await run_in_thread(SocketChannel, link, login, None, seconds, connect)

    async def leave(self) -> None:
        """After the client has closed, stop the node unless other clients use it."""
        await run_in_thread(self.files.stop_if_unused)

    async def ensure_node(self) -> None:
        """Return when a suitable node runs. Raises the error of a node that can't start, such as StorageError."""
        if json.loads(os.environ.get(ORDER_VARIABLE, "{}")).get("root") == self.files.root:
            raise ConfigError(
                "the node's process imports this module for its classes, so it can't use the database while it is "
                "imported: move the classes to a module of their own"
            )
        with storage_errors(self.files.root):
            if await self._ask(may_stop=False) != KEEPING:
                self._prepare_folder()
                await self._start_node()
        self._creates = False  # a directory that vanishes later must not be replaced by an empty one

    async def _ask(self, *, may_stop: bool) -> str | None:
        """Return the node's answer to the wishes, or None if there is no node."""
        request = {"wishes": msgspec.to_builtins(self._wishes), "may_stop": may_stop}
        return await run_in_thread(self.files.ask, request)

    def _prepare_folder(self) -> None:
        """Create the folder of the sockets and locks, if this process may start a node there."""
        root = self.files.root
        if not has_identity(root):
            if not self._creates:
                raise no_database_error(root)
            make_directories(RealFiles(), root)
        elif (owner := os.stat(f"{root}/{IDENTITY_NAME}").st_uid) != os.geteuid():
            raise StorageError(
                f"{root} belongs to user {owner}, who couldn't open the files of a node that user {os.geteuid()} "
                "starts: run this as the owner, or while the application is using the database"
            )
        os.makedirs(self.files.folder, 0o700, exist_ok=True)

    async def _start_node(self) -> None:
        """Replace or start the node. One process at a time does so, or an older one could get ahead of this one."""
        with _lock_file(self.files.start_lock) as start_lock:
            while not _try_lock(start_lock):  # noqa: ASYNC110  # another process holds it
                await asyncio.sleep(_POLL_SECONDS)
            while await self._ask(may_stop=True) != KEEPING:
                with _lock_file(self.files.node_lock) as node_lock:
                    report = self._spawn(node_lock) if _try_lock(node_lock) else None
                if report is None:  # a node is starting or stopping
                    await asyncio.sleep(_POLL_SECONDS)
                else:
                    await self._wait_ready(*report)

    def _spawn(self, node_lock: int) -> tuple[int, socket.socket]:
        """Start the node's process, which keeps `node_lock`. Return its first pid, and the socket of its report."""
        order = {"root": self.files.root, "path": self._import_path, "wishes": msgspec.to_builtins(self._wishes)}
        near, far = socket.socketpair()
        close_socket_on_fork(near)
        # Copies above the targets, so that no action overwrites the source of the next.
        sources = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, LOCK_DESCRIPTOR + 1) for each in (far.fileno(), node_lock)]
        try:
            pid = os.posix_spawn(
                python := _interpreter(),
                [python, "-P", "-c", _BOOTSTRAP, "aegis-shared-node", self.files.root],
                {**os.environ, ORDER_VARIABLE: json.dumps(order)},
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, sources[0], REPORT_DESCRIPTOR),
                    (os.POSIX_SPAWN_DUP2, sources[1], LOCK_DESCRIPTOR),
                    # With the program's own output, a parent that reads it would wait for the node.
                    (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                    (os.POSIX_SPAWN_OPEN, 1, self.files.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
                setpgroup=0,  # Ctrl-C is meant for the program
                setsigmask=(),
                setsigdef=(signal.SIGTERM, signal.SIGCHLD),
            )
        except BaseException:
            near.close()
            raise
        finally:
            far.close()
            for each in sources:
                os.close(each)
        return pid, near

    async def _wait_ready(self, pid: int, report: socket.socket) -> None:
        """Wait for the node's report, and raise its error if it has failed."""
        reaped, line = run_in_thread(_reap, pid), b""
        with report:
            report.setblocking(False)
            while not line.endswith(b"\n") and (data := await asyncio.get_running_loop().sock_recv(report, 4096)):
                line += data
        await reaped
        if not line.endswith(b"\n"):
            raise Unavailable(f"the node of {self.files.root} has ended while it started: see {self.files.log}")
        if failure := json.loads(line):
            raise _error_of(*failure)


def no_database_error(root: str) -> StorageError:
    """Return the error for a directory that isn't to be created."""
    return StorageError(f"{root} holds no database: give the directory that the application opens")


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


def _interpreter() -> str:
    """Return the path of this program's Python. In a server that embeds Python, `sys.executable` is that server."""
    if os.path.basename(sys.executable or "").lower().startswith(("python", "pypy")):
        return sys.executable
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    for prefix in (sys.prefix, sys.base_prefix):
        if os.access(path := f"{prefix}/bin/{name}", os.X_OK):
            return path
    raise ConfigError(f"shared=True starts a Python process, but {sys.prefix}/bin has no {name}: set sys.executable")


@contextlib.contextmanager
def _lock_file(path: str) -> Iterator[int]:
    """Yield a descriptor of a lock file. A lock on it ends when all copies of the descriptor are closed."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    close_file_on_fork(descriptor)
    try:
        yield descriptor
    finally:
        cancel_close_on_fork(descriptor)
        os.close(descriptor)


def _try_lock(descriptor: int) -> bool:
    """Lock a file if it is free, and return whether it was."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
