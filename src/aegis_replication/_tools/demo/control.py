"""The control channel to a running demo: a lock, a state file and a local socket for each user."""

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from aegis_replication._base.system import local_sockets
from aegis_replication._base.system.private_files import make_private_directory
from aegis_replication._base.system.user_directory import is_private, runtime_path
from aegis_replication.errors import AegisError, ConfigError, Unavailable
from aegis_replication.storage.files import RealFiles

_DIRECTORY_NAME = "aegis-demo"
_ASK_SECONDS = 60.0

Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


def runtime_directory() -> Path:
    """Return this user's directory for the control files, creating it for this user alone.

    Raises ConfigError if other users have access to it.
    """
    path = runtime_path(_DIRECTORY_NAME)
    path.parent.mkdir(parents=True, exist_ok=True)
    with suppress(FileExistsError):
        make_private_directory(str(path))
    if not is_private(path):
        raise ConfigError(f"{path} can be written by others: remove it, or set XDG_RUNTIME_DIR to a directory of yours")
    return path


def expand_demo_addresses(address: str) -> list[str]:
    """If `address` belongs to this user's demo, return the addresses of all its nodes; otherwise only `address`."""
    try:
        path = runtime_path(_DIRECTORY_NAME)
        nodes = read_state(path).get("nodes", {}) if is_private(path) else {}
        addresses = [str(each) for each in nodes.values()]
    except OSError, AttributeError:  # no demo here, or a damaged state file
        addresses = []
    return addresses if address in addresses else [address]


class ControlServer:
    """The control server. It reads one JSON line per connection and replies with one."""

    def __init__(self, directory: Path, handler: Handler) -> None:
        self._directory, self._handler = directory, handler
        self._files = RealFiles()
        self._lock = -1
        self._server: local_sockets.Server | None = None

    async def open(self, state: dict[str, Any]) -> None:
        """Take the lock, write `state` and listen. Raises ConfigError when another demo of this user runs."""
        try:
            self._lock = self._files.lock(str(self._directory / "lock"), str(os.getpid()).encode())
        except BlockingIOError:
            running = read_state(self._directory).get("pid", "?")
            raise ConfigError(f"a demo is already running (process {running}): stop it with Ctrl-C there") from None
        listener = local_sockets.bind(str(self._directory / "control"))
        self._server = await local_sockets.start_server(self._on_connection, listener)
        temporary = self._directory / "state.json.new"
        temporary.write_text(json.dumps({"pid": os.getpid(), **state}) + "\n")
        temporary.replace(self._directory / "state.json")

    async def close(self) -> None:
        """Stop listening, remove the control files, and release the lock."""
        if self._server is not None:
            self._server.close()
            for name in ("state.json", "control"):
                with suppress(OSError):  # Windows keeps a file that a command is reading; the next demo replaces it
                    (self._directory / name).unlink()
        if self._lock >= 0:
            self._files.close(self._lock)
            self._lock = -1

    async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            request = json.loads(await asyncio.wait_for(reader.readline(), timeout=5.0))
            answer = await self._handler(request)
        except AegisError as error:
            answer = {"error": str(error), "notes": getattr(error, "__notes__", [])}
        except TimeoutError, ValueError, OSError:
            answer = {"error": "one line of JSON was expected"}
        writer.write(json.dumps(answer).encode() + b"\n")
        with suppress(OSError):  # the client has disconnected
            await writer.drain()
            writer.close()
            await writer.wait_closed()


def read_state(directory: Path) -> dict[str, Any]:
    """Return the contents of the demo's state file; {} if it is missing or invalid."""
    try:
        state = json.loads((directory / "state.json").read_text())
    except OSError, ValueError:
        return {}
    return state if isinstance(state, dict) else {}


def send_control_request(request: dict[str, Any], *, work_seconds: float = 0.0) -> dict[str, Any]:
    """Send `request` to the running demo and return the reply, on which the demo may work for `work_seconds`.

    Raises Unavailable if no demo is running, and AegisError if the demo rejects the request.
    """
    path = runtime_directory() / "control"
    try:
        with (
            local_sockets.connect(str(path), _ASK_SECONDS + work_seconds) as connection,
            connection.makefile("rb") as reader,
        ):
            connection.sendall(json.dumps(request).encode() + b"\n")
            answer = json.loads(reader.readline())
    except OSError, ValueError:
        raise Unavailable("no demo is running: start one with  aegis demo") from None
    if "error" in answer:
        error = AegisError(answer["error"])
        for note in answer.get("notes", ()):
            error.add_note(note)
        raise error
    return dict(answer)
