"""The sockets below the real TCP transport: ports with addresses, ordered byte streams, partitions and slow links."""

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from contextvars import Context, copy_context
from random import Random
from types import SimpleNamespace
from typing import Any

from tests.lifecycle.links import Link
from tests.lifecycle.processes import CURRENT, Process, now

RETRANSMIT_SECONDS = 0.2
STALL_CHECK_SECONDS = 0.02
KERNEL_BYTES = 256 * 1024  # that a socket takes before it is full, as `tune_socket` sets it


class Network:
    """Stands in for `take_port` and `tcp.connect`. A partition delays the bytes until it ends, as TCP does."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.cuts: Counter[tuple[str, str]] = Counter()  # by the names of sender and receiver
        self.links = defaultdict[tuple[str, str], Link](Link)  # likewise; only those that have ever been slow
        self.packets = 0
        self._ports: dict[str, tuple[Callable[[], Any], Context]] = {}

    def is_cut(self, source: Process | None, target: Process | None) -> bool:
        return bool(source and target and self.cuts[source.name, target.name])

    def link(self, source: Process | None, target: Process | None) -> Link | None:
        return self.links.get((source.name, target.name)) if source and target else None

    async def take_port(self, address: str, *, what: str) -> Any:
        async def serve(factory: Callable[[], Any], *, backlog: int) -> None:
            self._ports[address] = factory, copy_context()

        number = int(address.rpartition(":")[2])
        return SimpleNamespace(address=address, number=number, serve=serve, close=lambda: self._ports.pop(address, 0))

    async def connect(self, factory: Callable[[], Any], host: str, port: int) -> tuple["Stream", Any]:
        while True:
            await asyncio.sleep(self.random.uniform(0.001, 0.004))
            accept, context = self._ports.get(f"{host}:{port}", (None, None))
            if context is None or (server := context[CURRENT]).is_dead or _is_hidden(server, CURRENT.get()):
                raise ConnectionRefusedError(111, "Connection refused")
            if not (self.is_cut(CURRENT.get(), server) or self.is_cut(server, CURRENT.get())):
                break
            await asyncio.sleep(RETRANSMIT_SECONDS)
        if link := self.link(CURRENT.get(), server):
            await asyncio.sleep(2 * link.delay_seconds)
            if server.is_dead:
                raise ConnectionRefusedError(111, "Connection refused")
        near, far = Stream(self, copy_context(), is_dialed=True), Stream(self, context, is_dialed=False)
        near.other, far.other = far, near
        asyncio.get_running_loop().call_soon(far.begin, accept, context=context)
        near.begin(factory)
        return near, near.protocol


def _is_hidden(server: Process, caller: Process | None) -> bool:
    """Return whether a workload's program calls a stray. Its model knows one cluster, so only the operator may."""
    return server.is_stray and caller is not None and not caller.disks


class Stream(asyncio.Transport):
    """One end of a connection."""

    def __init__(self, network: Network, context: Context, *, is_dialed: bool) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.other: Stream
        self.protocol: Any = None
        self.process, self.is_dialed = context.get(CURRENT), is_dialed
        self._network, self._context, self._loop = network, context, asyncio.get_running_loop()
        self.unsent = bytearray()  # what waits for a thin link
        self.stalled_until = 0.0  # the time before which nothing arrives here
        self._arriving: deque[tuple[float, bytes | None]] = deque()  # with the earliest time. None: the end
        self._buffer_bytes_max = 64 * 1024
        self._is_closed = self._is_full = False
        if self.process:
            self.process.streams.append(self)

    def begin(self, factory: Callable[[], Any]) -> None:
        self.protocol = factory()
        self.protocol.connection_made(self)

    def write(self, data: Any) -> None:
        if self._is_closed:
            return
        link = self._network.link(self.process, self.other.process)
        if not (link and (self.unsent or link.is_thin)):
            self.other._queue(bytes(data), link.delay_seconds if link else 0)
            return
        self.unsent += data
        link.offer(self)
        if not self._is_full and self.get_write_buffer_size() > self._buffer_bytes_max:
            self._is_full = True
            self.protocol.pause_writing()

    def transmit(self, size_bytes: int, seconds: float) -> None:
        """Send the first unsent bytes, which arrive after `seconds`."""
        self.other._queue(bytes(self.unsent[:size_bytes]), seconds)
        del self.unsent[: None if self.other._is_closed else size_bytes]
        if self._is_closed and not self.unsent:
            self.other._queue(None, seconds)
        elif self._is_full:
            self._loop.call_soon(self._resume_writing, context=self._context)

    def _resume_writing(self) -> None:
        if self._is_full and not self._is_closed and self.get_write_buffer_size() <= self._buffer_bytes_max // 4:
            self._is_full = False
            self.protocol.resume_writing()

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            if not self.unsent:
                link = self._network.link(self.process, self.other.process)
                self.other._queue(None, link.delay_seconds if link else 0)
            self._loop.call_soon(lambda: self.protocol.connection_lost(None), context=self._context)

    def abort(self) -> None:
        del self.unsent[KERNEL_BYTES:]
        self.close()

    def _queue(self, data: bytes | None, seconds: float) -> None:
        self._arriving.append((now() + seconds, data))
        if len(self._arriving) == 1:
            self._receive_after(seconds + self._network.random.uniform(0.0005, 0.003))

    def _receive_after(self, seconds: float) -> None:
        self._loop.call_later(seconds, self._receive, context=self._context)

    def _receive(self) -> None:
        if self._is_closed:
            return
        if now() < self.stalled_until:
            self._receive_after(STALL_CHECK_SECONDS)
            return
        if self._network.is_cut(self.other.process, self.process):
            self._receive_after(RETRANSMIT_SECONDS)
            return
        _, data = self._arriving.popleft()
        if self._arriving:
            self._receive_after(max(0.0002, self._arriving[0][0] - now()))
        if data is None:
            self.close()
            return
        self._network.packets += 1
        self.protocol.data_received(data)
        if self.process:
            self.process.tell("packet")

    def is_closing(self) -> bool:
        return self._is_closed

    def set_protocol(self, protocol: Any) -> None:
        self.protocol = protocol

    def get_write_buffer_size(self) -> int:
        return max(0, len(self.unsent) - KERNEL_BYTES)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._buffer_bytes_max = high

    def pause_reading(self) -> None:
        """Do nothing: only a thin link makes a sender wait."""

    resume_reading = pause_reading
