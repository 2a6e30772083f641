"""The connections to the node of a shared directory. Whoever finds no suitable node running starts one."""

import asyncio
import contextlib
import fcntl
import json
import os
import sys
import time
from collections.abc import Iterator
from functools import partial
from typing import Final

import msgspec

from aegis_replication._base.forks import cancel_close_on_fork, close_file_on_fork
from aegis_replication._base.thread_pool import run_in_thread
from aegis_replication._client.client import TcpDialer
from aegis_replication._client.rpc.channel import SocketChannel
from aegis_replication._client.rpc.links import Channel, Link, ignore_error
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._server.sharing.launch import ORDER_VARIABLE, Launch, Order
from aegis_replication._server.sharing.wishes import Wishes
from aegis_replication.errors import AegisError, ConfigError, StorageError, Unavailable
from aegis_replication.storage import sharing
from aegis_replication.storage.directory import IDENTITY_NAME, has_identity, make_directories, storage_errors
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.sharing import SharedFiles
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies, connect_socket

_POLL_SECONDS: Final = 0.01
_RETRY_SECONDS: Final = 1.0  # after a failed start; calls get its error meanwhile
_RETRY_TAKEOVER_SECONDS: Final = 60.0  # after one that had stopped the node of other processes, and so paused them


class SharedDialer(TcpDialer):
    """Connects a client to the node of the directory `root`, whatever the address. Only it `creates` a missing one."""

    def __init__(self, root: str, wishes: Wishes, cluster: str = "", *, creates: bool = True) -> None:
        super().__init__(cluster)
        self.files = SharedFiles(os.path.realpath(root))  # a link in a release's folder is removed with the release
        self._wishes, self._creates = wishes, creates
        # What the last node ran, so that its successor serves the other processes too. It isn't kept in a file, because
        # a data directory must not be able to name a program.
        self._last_wishes = wishes
        self.failure: AegisError | None = None  # of the last start, until a node is reached
        self._retry_at = self._retry_takeover_at = 0.0
        self._starting: asyncio.Task[None] | None = None  # shared by concurrent calls, and outlasts cancelled ones
        self._needs_own_classes = True  # until another process's code has turned out to lack one, as after a rollback

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to the node. Raises Unavailable."""
        try:
            await self.ensure_node()
            async with asyncio.timeout(timeout):
                connected = sharing.connect(self.files.clients, 0)
                return await connect_socket(connected, self.files.root, self._hello, on_replies, on_lost)
        except OSError as error:
            raise Unavailable(f"the node of {self.files.root} doesn't answer ({error!r}): try again") from None
        except AegisError as error:
            raise Unavailable(str(error)) from error

    async def open_channel(self, login: Login, link: Link, seconds: float) -> Channel | None:
        """Return a caller's socket to the node; None under gevent, whose sockets differ."""
        if "gevent.monkey" in sys.modules:
            return None
        connect = partial(sharing.connect, self.files.clients, seconds)
        return await run_in_thread(SocketChannel, link, login, None, seconds, connect)

    async def leave(self) -> None:
        """After the client has closed, stop the node unless other clients use it."""
        if self._starting is not None and self._starting.get_loop() is asyncio.get_running_loop():
            self._starting.cancel()
        await run_in_thread(self.files.stop)

    async def ensure_node(self) -> None:
        """Return when a suitable node runs. Raises the error of a node that can't start, such as StorageError."""
        if json.loads(os.environ.get(ORDER_VARIABLE, "{}")).get("root") == self.files.root:
            raise ConfigError(
                "the node's process imports this module for its classes, so it can't use the database while it is "
                "imported: move the classes to a module of their own"
            )
        loop, task = asyncio.get_running_loop(), self._starting
        if task is None or task.done() or task.get_loop() is not loop:  # as in a forked child
            task = self._starting = loop.create_task(self._reach_node())
            task.add_done_callback(ignore_error)
        await asyncio.wait([task])
        if task.cancelled():
            raise Unavailable("this database is closed: call open() again")
        if isinstance(error := task.exception(), AegisError):
            raise _copy_of(error)
        task.result()

    async def _reach_node(self) -> None:
        """Start nodes until a suitable one runs."""
        with storage_errors(self.files.root):
            while not await self._is_served():
                self._prepare_folder()
                await self._start_node()
        self.failure = None
        self._creates = False  # a directory that vanishes later must not be replaced by an empty one

    async def _is_served(self) -> bool:
        """Return whether a node runs that meets the wishes. Raises Unavailable if one runs but doesn't answer."""
        answer = await run_in_thread(self.files.ask, "connect")
        if answer is None:
            return False
        if answer.is_stalled:
            raise Unavailable(f"the node of {self.files.root} doesn't answer: it is paused or overloaded")
        self._last_wishes = msgspec.convert(answer.wishes, Wishes)
        if answer.is_stopping:
            return False
        own, running = self._wishes, self._last_wishes
        lacks_class = self._needs_own_classes and not own.code.classes.keys() <= running.code.imported()
        if own.is_met_by(running, answer.is_outdated) and not lacks_class:
            return True
        if (obstacle := self._obstacle_to_replacing(running)) is not None:
            stopped = await run_in_thread(self.files.stop)
            if stopped is not None and not stopped.is_stopping:
                raise obstacle
            self._last_wishes = own
        return False

    def _obstacle_to_replacing(self, running: Wishes) -> AegisError | None:
        """Return why this process must leave a node to the processes that use it, if it must."""
        if conflict := self._wishes.conflict_with(running):
            return ConfigError(f"{self.files.root} is shared, and {conflict}: give the same classes in all processes")
        return self.failure if time.monotonic() < self._retry_takeover_at else None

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
        """Start or replace the node, unless another process does so first."""
        with contextlib.ExitStack() as locked:
            start_lock = locked.enter_context(_lock_file(self.files.start_lock))
            while not _try_lock(start_lock):  # noqa: ASYNC110  # another node is starting
                await asyncio.sleep(_POLL_SECONDS)
            if await self._is_served():
                return
            if self.failure is not None and time.monotonic() < self._retry_at:
                raise self.failure
            order, launch = self._order(), None
            try:
                with storage_errors(self.files.root):
                    launch = Launch(self.files, order, start_lock)
                locked.close()  # only the node holds the lock now, so a pause of this process delays no other
                await launch.wait_ready()
            except AegisError as error:
                if isinstance(error, ConfigError) and order.required and not self._is_own_code(order.wishes):
                    self._needs_own_classes = False
                    return
                self.failure, self._retry_at = error, time.monotonic() + _RETRY_SECONDS
                if launch is not None and launch.has_taken_over:
                    self._retry_takeover_at = time.monotonic() + _RETRY_TAKEOVER_SECONDS
                self._last_wishes = self._wishes  # another process's code may be the cause
                raise

    def _order(self) -> Order:
        """Return the order for a node that serves this process, and those that the last node served."""
        own, last = self._wishes, self._last_wishes
        paths = [last.code.python, last.code.package, *(place.folder for place in last.code.classes.values())]
        is_removed = not all(os.path.exists(path) for path in paths if path)  # with its release
        if own.conflict_with(last):
            last = own
        wishes = own.merged(msgspec.structs.replace(last, code=own.code) if is_removed else last)
        are_required = self._needs_own_classes or self._is_own_code(wishes)
        return Order(self.files.root, wishes, tuple(own.code.classes) if are_required else ())

    def _is_own_code(self, wishes: Wishes) -> bool:
        """Return whether this process has supplied the code of `wishes`."""
        return wishes.code.opened_ns == self._wishes.code.opened_ns


def no_database_error(root: str) -> StorageError:
    """Return the error for a directory that isn't to be created."""
    return StorageError(f"{root} holds no database: give the directory that the application opens")


def _copy_of(error: AegisError) -> AegisError:
    """Return a copy of a start's error for one more call, since each call adds a traceback of its own."""
    return type(error)(*error.args)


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
