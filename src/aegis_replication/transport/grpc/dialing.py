"""The calling side of gRPC: one connection, one channel and one stream, which begin and end together."""

import asyncio
import contextlib
import os
import socket
import struct
from collections.abc import Callable
from typing import Final

import grpc

from aegis_replication.transport.grpc.messages import METHOD, SERVICE
from aegis_replication.transport.grpc.relay import Relay, bound_socket, new_target
from aegis_replication.transport.grpc.runtime import OPTIONS, start_grpc
from aegis_replication.transport.grpc.stream import ENDED, StreamTransport
from aegis_replication.transport.kinds import (
    ONLY_TCP,
    ONLY_TCP_START,
    Connect,
    OnlyTcp,
    StreamCut,
    closing_streams,
    is_http2_answer,
)
from aegis_replication.transport.reporting import quoted

CLOSE_SECONDS: Final = 0.5  # for the other side to take the last bytes of a closed stream, and to end it

_WRITE_FAILED: Final = "Internal error from Core"  # after a late write, grpc.aio may put this in place of any status
_FRAME_HEAD_BYTES: Final = 9
_PEERCRED_LAYOUT: Final = struct.Struct("iII")  # process, user, group
_CHANNEL_OPTIONS: Final = (
    *OPTIONS,
    ("grpc.enable_http_proxy", 0),  # whatever the environment says
    ("grpc.enable_retries", 0),  # links and clients dial again, with their own pauses
)

_running_tasks: set[asyncio.Task[None]] = set()  # an event loop doesn't keep its tasks alive


async def open_stream[P: asyncio.Protocol](connect: Connect, factory: Callable[[], P], address: str) -> P:
    """Return a protocol of `factory` on a new stream, once the server that `connect` reaches has answered in HTTP/2.

    Proxies choose their route by `address`. Raises OSError, OnlyTcp, and ConfigError after a fork.
    """
    start_grpc()
    outside: _ServerConnection = await connect(_ServerConnection)
    stream = _DialedStream(outside)
    try:
        await stream.open(address)
    except BaseException:
        stream.abort()
        raise
    protocol = factory()
    stream.set_protocol(protocol)
    protocol.connection_made(stream)
    stream.is_decided.set()
    return protocol


class _ServerConnection(Relay):
    """The connection to the server, which keeps the first bytes that came."""

    def __init__(self) -> None:
        super().__init__()
        self._first_bytes = b""
        self._has_answered = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        """Pass `data` on to gRPC, unless the server is none of its kind: gRPC would complain on standard error."""
        if not self._has_answered.is_set():
            self._first_bytes = data = self._first_bytes + data
            if len(data) < _FRAME_HEAD_BYTES:
                return
            self._has_answered.set()
            if self._find_mismatch():
                self.abort()
                return
        super().data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        """Wait for no answer any more."""
        super().connection_lost(error)
        self._has_answered.set()

    async def wait_for_answer(self) -> None:
        """Wait for the server's first bytes. Raises OSError unless they are those of an HTTP/2 server."""
        await self._has_answered.wait()
        if error := self._find_mismatch():
            raise error

    def _find_mismatch(self) -> Exception | None:
        """Return why the server's first bytes are no good; None if they are."""
        if ONLY_TCP_START.encode() in self._first_bytes:
            return OnlyTcp(ONLY_TCP)
        if not self._first_bytes:
            return self.error or ConnectionError(
                "closed without an HTTP/2 response, so the server may not support gRPC"
            )
        if not is_http2_answer(self._first_bytes):
            return ConnectionError(
                f"the answer is not HTTP/2, which gRPC needs: it begins with {quoted(self._first_bytes, 16)}"
            )
        return None


class _DialedStream(StreamTransport):
    """A stream that this process has opened, and the channel and the connection that exist only for it."""

    def __init__(self, outside: _ServerConnection) -> None:
        super().__init__(asyncio.Protocol(), outside.transport)
        self.is_decided = asyncio.Event()  # the stream has its protocol, or gets none
        self._server_connection = outside
        self._was_reset = False  # the stream has broken on a connection that went on
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._close_timer: asyncio.TimerHandle | None = None  # for the end, once the stream is closed

    async def open(self, address: str) -> None:
        """Begin the call, connect its channel with the server, and wait for the server's first bytes."""
        target = new_target()
        with bound_socket(target) as listener:
            listener.listen()
            self._task = asyncio.create_task(self._run(target, address), name=f"gRPC stream to {address}")
            _running_tasks.add(self._task)
            self._task.add_done_callback(_running_tasks.discard)
            inside = await _accept_from_own_process(listener)
        await self._server_connection.join(inside)
        await self._server_connection.wait_for_answer()

    def close(self) -> None:
        """Send buffered data, then end the stream; within CLOSE_SECONDS, whatever the other side does."""
        super().close()
        self.is_decided.set()
        if self._close_timer is None and self._task is not None and not self._task.done():
            self._close_timer = self._loop.call_later(CLOSE_SECONDS, self.abort)
            closing = closing_streams.setdefault(self._loop, set())
            closing.add(self._task)
            self._task.add_done_callback(closing.discard)

    def abort(self) -> None:
        """End the stream and its connection at once. gRPC then finishes all that is in progress."""
        self._was_reset |= self.error is not None and not self._server_connection.transport.is_closing()
        super().abort()
        self._server_connection.abort()

    async def _run(self, target: str, address: str) -> None:
        """Make the call and carry its bytes. At its end tell the protocol, and close the channel."""
        began = self._loop.time()
        async with grpc.aio.insecure_channel(
            target, (*_CHANNEL_OPTIONS, ("grpc.default_authority", address))
        ) as channel:
            call: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(f"/{SERVICE}/{METHOD}")()
            try:
                await self.is_decided.wait()
                await self.pump(call, call.write)
                with contextlib.suppress(*ENDED):
                    await call.wait_for_connection()
                    await call.done_writing()
                await self.wait_idle(CLOSE_SECONDS)
                self.abort()
                await self._server_connection.ended.wait()
                if isinstance(self.error, grpc.RpcError):
                    self.error = self._explain_status(
                        await call.code(), await call.details(), self._loop.time() - began
                    )
            finally:
                self.abort()
                if self._close_timer is not None:
                    self._close_timer.cancel()
                self._protocol.connection_lost(self.error)

    def _explain_status(self, code: grpc.StatusCode, details: str, seconds: float) -> Exception | None:
        """Return why the call has ended with this status after `seconds`; None if the node has closed it."""
        if code == grpc.StatusCode.OK:
            return None
        if not self.has_received:
            return ConnectionError(
                f"no node accepted the gRPC call: check that the node is running; a proxy must route /{SERVICE}/ to it"
            )
        if not self._was_reset or details == _WRITE_FAILED:
            return ConnectionError(
                f"the gRPC stream broke after {seconds:.0f} s: the node has stopped, or a proxy cuts long streams"
            )
        return StreamCut(
            f"a proxy cut the gRPC stream after {seconds:.0f} s ({code.name}: {quoted(details, 120)}): if the node is "
            f"running, switch off the proxy's size and time limits for /{SERVICE}/"
        )


async def _accept_from_own_process(listener: socket.socket) -> socket.socket:
    """Return the first connection that this process makes to `listener`. Those of other processes are closed."""
    loop, is_called = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(listener, is_called.set)  # `sock_accept` may lose a connection when it is cancelled
    try:
        while True:
            await is_called.wait()
            is_called.clear()
            with contextlib.suppress(BlockingIOError):
                accepted, _ = listener.accept()
                caller = accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEERCRED_LAYOUT.size)
                if _PEERCRED_LAYOUT.unpack(caller)[0] == os.getpid():
                    return accepted
                accepted.close()
    finally:
        loop.remove_reader(listener)
