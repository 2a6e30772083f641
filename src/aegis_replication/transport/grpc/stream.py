"""A bidirectional gRPC stream as an `asyncio.Transport`, for protocols that were written for a socket."""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable
from typing import Any, Final

import grpc

from aegis_replication.errors import ProtocolError
from aegis_replication.transport.grpc.messages import CHUNK_BYTES, decode_field, encode_field

_HIGH_WATER_BYTES_MIN: Final = 64 * 1024  # stands in for a socket's buffer: the writes of one turn become one message
ENDED: Final = (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError)  # raised by a call that has ended


class StreamTransport(asyncio.Transport):
    """The bytes of one stream on `connection`. `carry` moves them, and the stream's owner ends the call afterwards.

    gRPC costs by the message, so all that is written while a message is on its way goes into the next one.
    """

    def __init__(self, protocol: asyncio.Protocol, connection: asyncio.Transport) -> None:
        super().__init__()
        self.error: Exception | None = None  # why the stream has broken
        self.has_received = False
        self._protocol = protocol
        self._connection = connection
        self._unsent = bytearray()
        self._high_water_bytes = _HIGH_WATER_BYTES_MIN
        self._is_write_paused = False  # the protocol was told to pause writing
        self._is_closing = False
        self._has_work = asyncio.Event()  # for `_send`
        self._may_read = asyncio.Event()
        self._may_read.set()
        self._finished = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def pump(self, messages: AsyncIterable[bytes], write: Callable[[bytes], Awaitable[None]]) -> None:
        """Give `messages` to the protocol, and its bytes to `write`, until either side ends the stream."""
        self._tasks = [asyncio.create_task(self._receive(messages)), asyncio.create_task(self._send(write))]
        await self._finished.wait()

    async def wait_idle(self, seconds: float) -> None:
        """Wait, at most for `seconds`, until gRPC has finished the last read and write of a call that ends.

        They aren't cancelled: gRPC would report their end all the same, perhaps to an event loop that is closed.
        """
        await asyncio.wait(self._tasks, timeout=seconds)

    async def _receive(self, messages: AsyncIterable[bytes]) -> None:
        """Give the data of each message to the protocol. After the last one, close as a socket does."""
        try:
            async for message in messages:
                data = decode_field(message)
                self.has_received = True
                while not self._may_read.is_set():
                    await self._may_read.wait()
                if data and not self._is_closing:
                    self._protocol.data_received(data)
        except (ProtocolError, *ENDED) as error:
            if not self._is_closing:
                self.error = error
            self.abort()
        finally:
            self.close()

    async def _send(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Send what is written, until the stream is closed and nothing is left."""
        unsent = self._unsent
        while unsent or not self._is_closing:
            if not unsent:
                self._has_work.clear()
                await self._has_work.wait()
                continue
            message = encode_field(unsent[:CHUNK_BYTES])
            del unsent[:CHUNK_BYTES]
            try:
                await write(message)
            except ENDED:
                self._may_read.set()  # `_receive` finds the last messages, and why the call has ended
                unsent.clear()
                continue
            if self._is_write_paused and len(unsent) <= self._high_water_bytes // 4 and not self._is_closing:
                self._is_write_paused = False
                self._protocol.resume_writing()
        self._finished.set()

    # --- asyncio.Transport ---

    def set_protocol(self, protocol: Any) -> None:
        """Give the data to `protocol` from now on."""
        self._protocol = protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data` with the next message; drop it if the stream is closed."""
        if self._is_closing:
            return
        self._unsent += data
        self._has_work.set()
        if not self._is_write_paused and len(self._unsent) > self._high_water_bytes:
            self._is_write_paused = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return how many bytes gRPC hasn't been given yet."""
        return len(self._unsent)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Tell the protocol to pause above `high` unsent bytes, and to continue at a quarter of that."""
        self._high_water_bytes = max(high or 0, _HIGH_WATER_BYTES_MIN)

    def pause_reading(self) -> None:
        """Give the protocol no more data. HTTP/2's flow control then stops the other side."""
        if not self._is_closing:
            self._may_read.clear()

    def resume_reading(self) -> None:
        """Give the protocol data again."""
        self._may_read.set()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return a fact of the connection below, such as its address or certificate. "grpc" is True."""
        if name == "grpc":
            return True
        if name == "socket" and self._connection.is_closing():
            return default
        return self._connection.get_extra_info(name, default)

    def is_closing(self) -> bool:
        """Return whether the stream takes no more writes."""
        return self._is_closing

    def close(self) -> None:
        """Send buffered data, then end the stream."""
        self._is_closing = True
        self._has_work.set()
        self._may_read.set()

    def abort(self) -> None:
        """End the stream at once."""
        self._unsent.clear()
        self.close()
        self._finished.set()
