"""A TCP proxy that injects network faults between local nodes.

It needs no privileges: nodes use the proxy's addresses as peer addresses. There is one port per node, and the handshake
identifies the caller, so all nodes share one peer list. The proxy can't drop a SYN. To simulate packet loss, it accepts
every connection and withholds its data and its close.
"""

import asyncio
from collections import deque
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final, TypeAlias

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.wire import LENGTH, MAGIC
from aegis_replication.errors import ProtocolError
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.handshake import take_hello
from aegis_replication.transport.kinds import HTTP2_START
from aegis_replication.transport.listening import Port, listen
from aegis_replication.transport.sockets import as_transport, tune_socket

HELD_BYTES_MAX: Final = 1024 * 1024
"""The buffer limit per connection. At this limit the proxy stops reading, which applies backpressure."""

_DEAD_CONNECTION_SECONDS: Final = 60.0
_SEGMENT_BYTES: Final = 1448  # on a limited link, a large packet trickles in as it does over Ethernet

NodePair: TypeAlias = tuple[NodeId, NodeId]
"""The source and the target of bytes, whichever of the two has connected."""


class LinkProxy:
    """The connections between all nodes, which can be held, cut or slowed in each direction."""

    def __init__(self, targets: Mapping[NodeId, str]) -> None:
        """`targets` are the addresses at which the nodes really listen for their peers."""
        self.targets = dict(targets)
        self.addresses: dict[NodeId, str] = {}  # those that the nodes are to be given instead, after `start`
        self._links = {(a, b): _Link() for a in self.targets for b in self.targets if a != b}
        self.unknown = _Link()  # of callers that haven't said yet who they are
        self._ports: list[Port] = []

    async def start(self) -> None:
        """Listen for each node, on a port that the system chooses."""
        for node in self.targets:
            await self._listen(node)

    async def add(self, node: NodeId, target: str) -> str:
        """Add a node that really listens at `target`. Returns the address that the others are to be given."""
        for other in self.targets:
            self._links[node, other], self._links[other, node] = _Link(), _Link()
        self.targets[node] = target
        return await self._listen(node)

    async def _listen(self, node: NodeId) -> str:
        """Listen for `node`, and return the address that the others are to be given."""
        port = await listen(partial(_InboundSocket, self, node), "127.0.0.1:0", what="proxy address", backlog=128)
        self._ports.append(port)
        self.addresses[node] = port.address
        return port.address

    async def stop(self) -> None:
        """Close everything."""
        for port in self._ports:
            port.close()
        for link in (self.unknown, *self._links.values()):
            link.reset()
        await asyncio.sleep(0)

    # --- faults ---

    def hold(self, source: NodeId, target: NodeId) -> None:
        """Hold back all bytes from `source` to `target` until `heal`. Neither of them notices anything else."""
        self._link(source, target).traffic_allowed.clear()

    def cut(self, source: NodeId, target: NodeId) -> None:
        """Reset the connections that carry bytes from `source` to `target`, and all new ones until `heal`."""
        link = self._link(source, target)
        link.is_cut = True
        link.reset()

    def slow(self, source: NodeId, target: NodeId, *, delay_ms: float = 0.0, bytes_per_second: float = 0.0) -> None:
        """Add latency from `source` to `target`, and limit the bandwidth of each connection (0: unlimited)."""
        link = self._link(source, target)
        link.delay_seconds, link.bytes_per_second = delay_ms / 1000.0, bytes_per_second

    def isolate(self, node: NodeId) -> None:
        """Hold every link to and from `node`."""
        for source, target in self._links:
            if node in (source, target):
                self.hold(source, target)

    def heal(self, paths: Iterable[NodePair] | None = None) -> None:
        """Clear the faults of `paths` (default: all), and forward the buffered bytes."""
        for path in self._links if paths is None else paths:
            self._links[path].heal()

    # --- inspection ---

    @property
    def paths(self) -> list[NodePair]:
        """All paths between two nodes."""
        return sorted(self._links)

    def held_bytes(self, source: NodeId, target: NodeId) -> int:
        """Return how many bytes from `source` to `target` wait in the proxy."""
        return sum(pipe.delayed_bytes for pipe in self._link(source, target).pipes)

    def _link(self, source: NodeId, target: NodeId) -> _Link:
        """Return the link of a path that exists."""
        link = self._links.get((source, target))
        assert link is not None, f"no link from {source} to {target}: the nodes are {', '.join(self.targets)}"
        return link

    def links_between(self, source: NodeId, target: NodeId) -> tuple[_Link, _Link] | None:
        """Return both directions of a new connection from `source` to `target`; None if it is to be reset."""
        there, back = self._links.get((source, target)), self._links.get((target, source))
        if there is None or back is None or there.is_cut or back.is_cut:
            return None
        return there, back


class _Link:
    """One direction between two nodes: its state, and its connections."""

    def __init__(self) -> None:
        self.pipes: set[_Pipe] = set()
        self.is_cut = False
        self.delay_seconds = self.bytes_per_second = 0.0
        self.traffic_allowed = asyncio.Event()  # cleared while the link is held
        self.traffic_allowed.set()

    @property
    def is_fault_free(self) -> bool:
        """Whether bytes pass at once."""
        return self.traffic_allowed.is_set() and not (self.delay_seconds or self.bytes_per_second)

    def reset(self) -> None:
        """Reset all connections."""
        for pipe in [*self.pipes]:
            pipe.reset()

    def heal(self) -> None:
        """Clear all faults, and forward the buffered bytes."""
        self.is_cut = False
        self.delay_seconds = self.bytes_per_second = 0.0
        self.traffic_allowed.set()
        for pipe in [*self.pipes]:
            pipe.send_all()


class _Pipe:
    """One connection's bytes in one direction, from a socket that reads to a socket that writes."""

    def __init__(self, link: _Link) -> None:
        self._link, self._loop = link, asyncio.get_running_loop()
        self.source: asyncio.Transport | None = None
        self.sink: asyncio.Transport | None = None  # None while the connection to the target isn't there yet
        self.reverse_pipe: _Pipe  # the way back
        # (when due, bytes), in the order they came.
        self._delayed_chunks: deque[tuple[float, bytes]] = deque()
        self.delayed_bytes = 0
        # When a limited link has sent these bytes. Those of other connections, such as keepalives, don't wait for them.
        self._busy_until = 0.0
        self._is_sink_full = False  # the sink takes no more for now
        self._is_source_closed = False  # the source has closed; the sink is closed after the last byte
        self._timer: asyncio.TimerHandle | None = None
        link.pipes.add(self)

    def move_to(self, link: _Link) -> None:
        """Attach this pipe to `link`, whose faults then apply to it."""
        self._link.pipes.discard(self)
        self._link = link
        link.pipes.add(self)

    def take(self, data: bytes) -> None:
        """Pass on bytes that the source has sent, or keep them until they are due."""
        link = self._link
        if self.sink is not None and link.is_fault_free and not self._delayed_chunks:
            if not self.sink.is_closing():
                self.sink.write(data)
            return
        if link.bytes_per_second:
            self._busy_until = max(self._busy_until, self._loop.time())
            for first in range(0, len(data), _SEGMENT_BYTES):
                segment = data[first : first + _SEGMENT_BYTES]
                self._busy_until += len(segment) / link.bytes_per_second
                self._delayed_chunks.append((self._busy_until + link.delay_seconds, segment))
        else:
            self._delayed_chunks.append((self._loop.time() + link.delay_seconds, data))
        self.delayed_bytes += len(data)
        self.send_due()

    def end(self) -> None:
        """Handle the source's close or reset: close the sink after the last buffered byte."""
        self._is_source_closed = True
        self.send_due()

    def send_all(self) -> None:
        """Forward all buffered bytes without delay."""
        self._delayed_chunks = deque((0.0, data) for _, data in self._delayed_chunks)
        self._busy_until = 0.0
        self.send_due()

    def send_due(self) -> None:
        """Forward the bytes that are due, and set a timer for the rest."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        sink = self.sink
        if sink is not None and self._link.traffic_allowed.is_set():
            now = self._loop.time()
            while self._delayed_chunks and self._delayed_chunks[0][0] <= now:
                _, data = self._delayed_chunks.popleft()
                self.delayed_bytes -= len(data)
                if not sink.is_closing():
                    sink.write(data)
            if self._delayed_chunks:
                self._timer = self._loop.call_at(self._delayed_chunks[0][0], self.send_due)
            elif self._is_source_closed:
                self._link.pipes.discard(self)
                sink.close()
        self._apply_backpressure()

    def set_sink_full(self, is_full: bool) -> None:
        """Record whether the sink's write buffer is full."""
        self._is_sink_full = is_full
        self._apply_backpressure()

    def _apply_backpressure(self) -> None:
        """Pause or resume reading from the source, depending on the buffers."""
        if self.source is None or self._is_source_closed:
            return
        if self._is_sink_full or self.delayed_bytes >= HELD_BYTES_MAX:
            self.source.pause_reading()
        else:
            self.source.resume_reading()

    def reset(self) -> None:
        """Abort both sides of the connection, and discard the buffered bytes."""
        for pipe in (self, self.reverse_pipe):
            pipe._link.pipes.discard(pipe)
            pipe._delayed_chunks.clear()
            pipe.delayed_bytes = 0
            pipe._is_source_closed = True
            if pipe._timer is not None:
                pipe._timer.cancel()
            for transport in (pipe.source, pipe.sink):
                if transport is not None:
                    transport.abort()


class _ProxySocket(asyncio.Protocol):
    """One of the two sockets of a connection through the proxy. It reads for one pipe, and writes for the other."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.read_pipe: _Pipe | None = None
        self.writes: _Pipe | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the socket's options."""
        self.transport = as_transport(transport)
        tune_socket(self.transport, dead_seconds=_DEAD_CONNECTION_SECONDS)

    def attach(self, reads: _Pipe, writes: _Pipe) -> None:
        """Let bytes pass from now on."""
        self.read_pipe, self.writes = reads, writes
        reads.source = writes.sink = self.transport
        writes.send_due()

    def data_received(self, data: bytes) -> None:
        """Pass bytes on."""
        if self.read_pipe is not None:
            self.read_pipe.take(data)

    def connection_lost(self, error: Exception | None) -> None:
        """Close the other socket after the last buffered byte."""
        if self.read_pipe is not None:
            self.read_pipe.end()

    def pause_writing(self) -> None:
        """Pause reading from the other socket."""
        if self.writes is not None:
            self.writes.set_sink_full(True)

    def resume_writing(self) -> None:
        """Resume reading from the other socket."""
        if self.writes is not None:
            self.writes.set_sink_full(False)


class _InboundSocket(_ProxySocket):
    """An inbound connection. The proxy identifies the node by its handshake, then connects to the target."""

    def __init__(self, proxy: LinkProxy, target: NodeId) -> None:
        super().__init__()
        self._proxy, self._target = proxy, target
        self._handshake_buffer = bytearray()  # the caller's bytes up to its handshake
        self._has_handshake = False  # the handshake has come
        self._pipes = there, back = _Pipe(proxy.unknown), _Pipe(proxy.unknown)
        there.reverse_pipe, back.reverse_pipe = back, there
        self._connect_task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Let the caller's bytes gather in its pipe."""
        super().connection_made(transport)
        self.attach(*self._pipes)

    def data_received(self, data: bytes) -> None:
        """Find the connection's links by the handshake, and pass on all bytes from its first one.

        Over gRPC the handshake comes only after the target has answered. Until then bytes pass unharmed.
        """
        there, back = self._pipes
        if not self._has_handshake:
            self._handshake_buffer += data
            try:
                self._find_links()
            except ProtocolError:
                there.reset()
                return
        there.take(data)
        if self._connect_task is None and (self._has_handshake or self._handshake_buffer.startswith(HTTP2_START)):
            self._connect_task = asyncio.get_running_loop().create_task(self._connect_to_target(there, back))

    def _find_links(self) -> None:
        """Move the pipes to the caller's links once it has said who it is. Raises ProtocolError if it gets none."""
        buffer = self._handshake_buffer
        first = buffer.find(MAGIC) - LENGTH.size - 1 if buffer.startswith(HTTP2_START) else 0
        if first < 0 or (hello := take_hello(buffer[first:])) is None:
            if len(buffer) > HELD_BYTES_MAX:
                raise ProtocolError("no handshake")
            return
        links = self._proxy.links_between(hello.node, self._target)
        if links is None:
            raise ProtocolError("the link is cut")
        self._has_handshake = True
        for pipe, link in zip(self._pipes, links):
            pipe.move_to(link)

    async def _connect_to_target(self, there: _Pipe, back: _Pipe) -> None:
        """Connect to the target, as soon as bytes may pass in both directions."""
        for pipe in (there, back):
            await pipe._link.traffic_allowed.wait()
        host, port = parse_address(self._proxy.targets[self._target], what="target")  # an IP address, on this machine
        try:
            _, callee = await asyncio.get_running_loop().create_connection(_ProxySocket, host, port)
        except OSError:
            there.reset()
            return
        if there not in there._link.pipes:  # the connection was reset meanwhile
            callee.transport.abort()
            return
        callee.attach(back, there)

    def connection_lost(self, error: Exception | None) -> None:
        """Close the target's socket, or cancel the attempt to connect."""
        super().connection_lost(error)
        if self.writes is not None and self.writes.source is None:  # the caller gave up before the target was reached
            if self._connect_task is not None:
                self._connect_task.cancel()
            self.writes.reset()
