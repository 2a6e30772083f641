"""The process that runs the node of a shared directory. `sharing.launch` starts it."""

import asyncio
import contextlib
import faulthandler
import gc
import itertools
import json
import logging
import os
import resource
import signal
import sys
import time
from importlib import import_module
from importlib.util import find_spec
from logging.handlers import RotatingFileHandler
from typing import Final

import msgspec
from msgspec.structs import replace

from aegis_replication._base.forks import cancel_close_on_fork, close_file_on_fork
from aegis_replication._base.greenlets import threads_are_greenlets
from aegis_replication._base.thread_pool import run_in_thread
from aegis_replication._server.assembly import NodeParts
from aegis_replication._server.embedded import embed
from aegis_replication._server.local import Database
from aegis_replication._server.sharing.launch import (
    LOCK_DESCRIPTOR,
    ORDER_VARIABLE,
    REPORT_DESCRIPTOR,
    Order,
    report,
    report_takeover,
)
from aegis_replication._server.sharing.wishes import SOLE_CLASS, folder_of
from aegis_replication.config.arguments import config_from_arguments
from aegis_replication.config.classes import import_class
from aegis_replication.config.remembered import stored_identity
from aegis_replication.errors import AegisError, ConfigError, NodeFailed
from aegis_replication.shard.catalog import Sharding
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.storage import sharing
from aegis_replication.storage.directory import check_identity
from aegis_replication.storage.sharing import Answer, SharedFiles
from aegis_replication.transport.unix_clients import UnixClientPort

log: Final = logging.getLogger("aegis.node")

LINGER_SECONDS: Final = 1.0
"""How long the node runs without clients. A server's only worker is usually replaced within that time."""

HUNG_SECONDS: Final = 60.0
"""How long an import or a method may block the node. No other node can start meanwhile."""

_CHECK_SECONDS: Final = 0.1
_CONNECT_CHECKS: Final = 30  # the further time for an announced client, whose event loop may be busy
_LOG_BYTES: Final = 1024 * 1024
_DESCRIPTORS_WANTED: Final = 10_240  # the most that macOS allows


class SharedNode:
    """Runs the node of `order` until it has no clients, fails, or must make way for another.

    The constructor imports the classes and checks the settings, so that their errors leave a running node alone.
    """

    def __init__(self, order: Order) -> None:
        self._order, self._wishes, self._files = order, order.wishes, SharedFiles(order.root)
        self._stop = asyncio.Event()
        self._unused_checks = -_CONNECT_CHECKS  # counted, so that a pause of this process doesn't end it
        self._port: UnixClientPort
        self._sockets: dict[str, os.stat_result] = {}  # this node's, by their paths
        self._database = self._open()
        self._inodes: dict[str, int] = {}  # of the modules' files
        self._is_outdated()  # records them

    async def run(self) -> None:
        """Take over from a running node, report the start, and stop in the end."""
        loop, files, database = asyncio.get_running_loop(), self._files, self._database
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        if await run_in_thread(files.stop, "stop") is not None:
            report_takeover()
        try:
            async with database:
                [self._port] = [each for each in database.node.client_ports if isinstance(each, UnixClientPort)]
                self._sockets[files.clients] = os.stat(files.clients)
                failed = asyncio.ensure_future(database.wait_failed())
                await _wait_for_replay(database, failed)
                if failed.done():
                    return  # leaving the block raises the cause
                control = await asyncio.start_unix_server(self._answer, sock=sharing.bind(files.control))
                self._sockets[files.control] = os.stat(files.control)
                gc.freeze()  # what was imported and loaded stays: never visit it again
                cancel_close_on_fork(LOCK_DESCRIPTOR)
                os.close(LOCK_DESCRIPTOR)
                report(None)
                await self._serve(failed)
        finally:
            for path in filter(self._owns, self._sockets):  # tools that copy a directory fail on sockets
                with contextlib.suppress(OSError):
                    os.unlink(path)
        control.close()

    async def _serve(self, failed: asyncio.Future[NodeFailed | None]) -> None:
        """Return when the node is to stop."""
        for count in itertools.count():
            if self._stop.is_set() or failed.done() or self._is_abandoned():
                break
            if count % 10 == 0:  # each call starts a thread
                _end_if_hung()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), _CHECK_SECONDS)
        faulthandler.cancel_dump_traceback_later()
        self._stop.set()

    def _open(self) -> Database:
        """Return the database, not yet started. Raises ConfigError, or WrongIdentity."""
        wishes, root = self._wishes, self._files.root
        arguments = {**wishes.settings, "node.data": root}
        if isinstance(arguments.get("sharding"), dict):
            arguments["sharding"] = msgspec.convert(arguments["sharding"], Sharding)
        if identity := stored_identity(root):
            node, cluster = arguments.setdefault("cluster.node_id", identity.node), arguments.get("cluster.name")
            check_identity(root, identity, replace(identity, node=str(node), cluster=cluster or identity.cluster))
        raft = {key: tuple(value) if isinstance(value, list) else value for key, value in wishes.raft.items()}
        classes = self._import_classes()
        sole = classes.pop(SOLE_CLASS, None)
        parts = NodeParts(
            storage=root, machines=[*classes.values()], state_machine=sole, socket_path=self._files.clients
        )
        return Database(embed(config_from_arguments(None, arguments, (), raft), parts))  # type: ignore[arg-type]

    def _import_classes(self) -> dict[str, type[StateMachine]]:
        """Return the classes that can be imported, and note the others. Raises ConfigError for a required one."""
        code, classes = self._wishes.code, {}
        # The classes of other processes may lie outside of the starter's path.
        sys.path += sorted({place.folder for place in code.classes.values() if place.folder} - {*sys.path})
        for name, place in [*code.classes.items()]:
            try:
                classes[name] = import_class(place.spec)
                code.classes[name] = replace(place, folder=place.folder or folder_of(classes[name].__module__))
            except Exception as error:
                problem = f"the node of {self._files.root} can't import a class in its own process: {error}"
                if name in self._order.required:
                    raise ConfigError(problem) from error
                log.warning("%s; it runs without that class", problem)
                code.classes[name] = replace(place, folder="")
        return classes

    def _is_abandoned(self) -> bool:
        """Return whether the node has been without clients for long enough, or can't be reached any more.

        Each call counts as one check.
        """
        self._unused_checks = 0 if self._port.open_connections else self._unused_checks + 1
        return self._unused_checks * _CHECK_SECONDS > LINGER_SECONDS or not all(map(self._owns, self._sockets))

    def _owns(self, path: str) -> bool:
        """Return whether `path` still leads to this node's socket."""
        try:
            return os.path.samestat(os.stat(path), self._sockets[path])
        except OSError:
            return False

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one control request."""
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            request, answer = (await reader.readline()).decode().strip(), Answer()
            if request == "connect":
                self._unused_checks = -_CONNECT_CHECKS
                answer = Answer(is_outdated=self._is_outdated(), wishes=msgspec.to_builtins(self._wishes))
            elif request == "stop-if-unused":
                await asyncio.sleep(0.005)  # the ends of the caller's connections may not have been read yet
            if request == "stop" or (request == "stop-if-unused" and not self._port.open_connections):
                self._stop.set()
            answer = replace(answer, is_stopping=self._stop.is_set())
            writer.write(json.dumps(msgspec.to_builtins(answer)).encode() + b"\n")  # a path need not be UTF-8

    def _is_outdated(self) -> bool:
        """Return whether the file of an imported module has changed since this process was started."""
        now_ns = time.time_ns()  # a later time comes from another clock, and would restart the node again and again
        is_outdated = False
        for module in [*sys.modules.values()]:
            with contextlib.suppress(OSError, TypeError, KeyError):  # a built-in or zipped module has no file
                found = os.stat(path := vars(module)["__file__"])
                is_outdated |= self._inodes.setdefault(path, found.st_ino) != found.st_ino  # a folder was swapped
                # Not the modification time, which archives and reproducible builds set.
                is_outdated |= self._order.given_ns <= found.st_ctime_ns <= now_ns
        return is_outdated


def _end_if_hung() -> None:
    """End the process with a traceback in its log, unless this is called again in time. That needs no GIL."""
    faulthandler.dump_traceback_later(HUNG_SECONDS, exit=True, file=2)


async def _wait_for_replay(database: Database, failed: asyncio.Future[NodeFailed | None]) -> None:
    """Wait until the node has applied its log, or has `failed`, as it does if it lacks a class."""
    replicas, deadline = database.node.engine.replicas, time.monotonic() + 1.0  # a full disk prevents the first commit
    while True:
        await asyncio.wait([failed], timeout=0.002)
        is_committing = time.monotonic() < deadline
        ends = [(each.raft.log, each.applied) for each in replicas.values()]
        if failed.done() or all(at >= (log.last_index if is_committing else log.committed) for log, at in ends):
            return


def _raise_descriptor_limit() -> None:
    """Allow enough open files for all clients. The starter's limit is meant for one process's connections."""
    with contextlib.suppress(ValueError, OSError):
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if 0 <= soft < _DESCRIPTORS_WANTED:
            wanted = _DESCRIPTORS_WANTED if hard == resource.RLIM_INFINITY else min(hard, _DESCRIPTORS_WANTED)
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def main() -> None:
    """Run the node that the environment describes."""
    os.setsid()  # the end of the program's terminal isn't the end of the other programs
    for descriptor in (REPORT_DESCRIPTOR, LOCK_DESCRIPTOR):
        os.set_inheritable(descriptor, False)
        close_file_on_fork(descriptor)
    order = msgspec.convert(json.loads(os.environ[ORDER_VARIABLE]), Order)
    _raise_descriptor_limit()
    handler = RotatingFileHandler(SharedFiles(order.root).log, maxBytes=_LOG_BYTES, backupCount=1)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    logging.captureWarnings(True)
    sys.stderr = sys.stdout  # discarded, since it would grow the log without a limit; a crash still writes there
    try:
        _end_if_hung()
        node = SharedNode(order)
        faulthandler.cancel_dump_traceback_later()  # a large state may need longer to load
        # A class's module may have patched threads for gevent, after which uvloop no longer finds the main thread.
        uses_uvloop = find_spec("uvloop") and not threads_are_greenlets()
        factory = import_module("uvloop").new_event_loop if uses_uvloop else None
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(node.run())
    except Exception as error:
        log.error("the node has ended: %s", error, exc_info=not isinstance(error, AegisError))
        report(error)
    logging.shutdown()
    os._exit(0)  # the next node may be waiting, so don't take the time to free a large state
