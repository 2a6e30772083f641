"""The process that runs the node of a shared directory. `sharing.dialer` starts it."""

import asyncio
import contextlib
import gc
import json
import logging
import os
import signal
import sys
from importlib import import_module
from importlib.util import find_spec
from logging.handlers import RotatingFileHandler
from typing import Final

import msgspec

from aegis_replication._server.assembly import NodeParts
from aegis_replication._server.embedded import embed
from aegis_replication._server.local import Database
from aegis_replication._server.sharing.dialer import LOCK_DESCRIPTOR, ORDER_VARIABLE, REPORT_DESCRIPTOR
from aegis_replication._server.sharing.wishes import Wishes
from aegis_replication.config.arguments import config_from_arguments
from aegis_replication.config.classes import import_class
from aegis_replication.errors import UNDECODABLE, AegisError, ConfigError
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage import sharing
from aegis_replication.storage.sharing import KEEPING, STOPPING, SharedFiles
from aegis_replication.transport.unix_clients import UnixClientPort

log: Final = logging.getLogger("aegis.node")

LINGER_SECONDS: Final = 1.0
"""How long the node runs without clients. A server's only worker is usually replaced within that time."""

_CHECK_SECONDS: Final = 0.1
_LOG_BYTES: Final = 1024 * 1024


class _Request(msgspec.Struct):
    """A control request. One without fields only asks whether the node is stopping."""

    wishes: Wishes | None = None
    may_stop: bool = False  # for the wishes
    stop_if_unused: bool = False


class SharedNode:
    """Runs the node for `wishes` until it has no clients, fails, or must make way for another."""

    def __init__(self, files: SharedFiles, wishes: Wishes) -> None:
        self._files, self._wishes = files, wishes
        self._stop = asyncio.Event()
        self._unused_checks = 0  # counted, so that a pause of this process doesn't end it
        self._port: UnixClientPort
        self._code: dict[str, int | None] = {}  # the modification time of each module's file

    async def run(self) -> None:
        """Start the node, report that, and stop it in the end."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop.set)
        try:
            async with self._open() as database:
                [self._port] = [each for each in database.node.client_ports if isinstance(each, UnixClientPort)]
                files = {getattr(module, "__file__", None) for module in [*sys.modules.values()]}
                self._code = {path: _modified_ns(path) for path in files if isinstance(path, str)}
                control = await asyncio.start_unix_server(self._answer, sock=sharing.bind(self._files.control))
                gc.freeze()  # what was imported and loaded stays: never visit it again
                _report(None)
                failed = asyncio.ensure_future(database.wait_failed())
                while not (self._stop.is_set() or failed.done() or self._is_abandoned()):
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(self._stop.wait(), _CHECK_SECONDS)
                self._stop.set()
            control.close()
        finally:
            for path in (self._files.clients, self._files.control):  # tools that copy a directory fail on sockets
                with contextlib.suppress(OSError):
                    if os.path.samestat(os.fstat(LOCK_DESCRIPTOR), os.stat(self._files.node_lock)):
                        os.unlink(path)

    def _open(self) -> Database:
        """Return the database, not yet started."""
        wishes, root = self._wishes, self._files.root
        arguments = {**wishes.settings, "node.data": root}
        if isinstance(arguments.get("sharding"), dict):
            arguments["sharding"] = msgspec.convert(arguments["sharding"], Sharding)
        raft = {key: tuple(value) if isinstance(value, list) else value for key, value in wishes.raft.items()}
        try:
            machines = [*map(import_class, wishes.machines)]
            state_machine = import_class(wishes.state_machine) if wishes.state_machine else None
        except Exception as error:
            raise ConfigError(f"the node of {root} can't import the classes in its own process: {error}") from error
        parts = NodeParts(storage=root, machines=machines, state_machine=state_machine, socket_path=self._files.clients)
        return Database(embed(config_from_arguments(None, arguments, (), raft), parts))  # type: ignore[arg-type]

    def _is_abandoned(self) -> bool:
        """Return whether the node has been without clients for long enough. Each call counts as one check."""
        self._unused_checks = 0 if self._port.open_connections else self._unused_checks + 1
        return self._unused_checks * _CHECK_SECONDS > LINGER_SECONDS

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one control request."""
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError, *UNDECODABLE):
            request = msgspec.json.decode(await reader.readline(), type=_Request)
            is_in_the_way = request.wishes is not None and self._is_in_the_way_of(request.wishes)
            if request.stop_if_unused:
                await asyncio.sleep(0.005)  # the ends of the caller's connections may not have been read yet
            if (is_in_the_way and request.may_stop) or (request.stop_if_unused and not self._port.open_connections):
                self._stop.set()
            if request.wishes is not None:
                self._unused_checks = 0  # the caller is about to connect
            writer.write(f"{STOPPING if is_in_the_way or self._stop.is_set() else KEEPING}\n".encode())

    def _is_in_the_way_of(self, wishes: Wishes) -> bool:
        """Return whether a process with `wishes` needs another node."""
        is_outdated = any(_modified_ns(path) != modified for path, modified in self._code.items())
        return wishes.replaces(self._wishes, is_outdated)


def main() -> None:
    """Run the node that the environment describes."""
    os.setsid()  # the end of the program's terminal isn't the end of the other programs
    for descriptor in (REPORT_DESCRIPTOR, LOCK_DESCRIPTOR):
        os.set_inheritable(descriptor, False)
    order = json.loads(os.environ[ORDER_VARIABLE])
    files = SharedFiles(order["root"])
    handler = RotatingFileHandler(files.log, maxBytes=_LOG_BYTES, backupCount=1)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s", handlers=[handler])
    factory = import_module("uvloop").new_event_loop if find_spec("uvloop") else None
    try:
        with asyncio.Runner(loop_factory=factory) as runner:
            runner.run(SharedNode(files, msgspec.convert(order["wishes"], Wishes)).run())
    except Exception as error:
        log.error("the node has ended: %s", error, exc_info=not isinstance(error, AegisError))
        _report((type(error).__name__, str(error)))
    logging.shutdown()
    os._exit(0)  # the next node waits for this one's lock, so don't take the time to free a large state


def _report(failure: tuple[str, str] | None) -> None:
    """Tell the process that has started this one whether the node runs. It reads only the first report, if any."""
    with contextlib.suppress(OSError):
        os.write(REPORT_DESCRIPTOR, json.dumps(failure).encode() + b"\n")


def _modified_ns(path: str) -> int | None:
    """Return the modification time of a file; None if it doesn't exist."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return None
