"""A program's own messages between nodes, as bytes, over any of the peer transports."""

import asyncio
from collections import deque
from collections.abc import Buffer, Callable, Collection, Mapping
from contextlib import suppress
from itertools import repeat
from random import Random
from reprlib import repr as shortened
from typing import Any, Final, Literal, Self

import msgspec

from aegis_replication._base.arguments import as_real_number
from aegis_replication._base.ids import NodeId, parse_node_id
from aegis_replication._base.lifecycle import LifecycleLock
from aegis_replication._core.protocol.wire import Hello, Limits
from aegis_replication.errors import (
    ConfigError,
    InvalidArgument,
    LimitExceeded,
    Overloaded,
    ProtocolError,
    Unavailable,
    Unusable,
)
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.base import PeerHandler
from aegis_replication.transport.kinds import require_grpc
from aegis_replication.transport.memory import MemoryNetwork, MemoryPeerTransport
from aegis_replication.transport.message_flow import (
    BATCH_BYTES,
    GRANT,
    GRANT_BYTES,
    MESSAGE_BYTES_MAX,
    OVERHEAD_BYTES,
    PACKET_HEAD,
    WINDOW_BYTES,
    Incoming,
    Outgoing,
    decode_body,
)
from aegis_replication.transport.peer_arguments import MESSENGERS_OF, parse_peer_addresses, parse_peer_ids, peer_hello
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from aegis_replication.transport.tls import Tls, load_credentials

TIMEOUT_SECONDS: Final = 10.0
STOP_SECONDS: Final = 10.0  # at most, for the last messages to arrive
ASK_SECONDS: Final = 0.1  # between a waiting sender's requests for room, which a slow receiver rarely grants unasked
BUSY_SECONDS: Final = 0.05  # after which calls that needn't wait yield to the event loop, for the keepalives
PAUSE_SHARE: Final = 0.02  # of the busy time, for which they yield: a keepalive needs several iterations of the loop

type Peers = Mapping[str, str] | Mapping[int, str] | Collection[int | str]


class Messenger:
    """Sends a program's own messages to other nodes, and receives theirs, over TCP, gRPC or memory.

        async with Messenger("a", {"a": "10.0.0.1:7500", "b": "10.0.0.2:7500"}) as messenger:
            await messenger.send("b", b"hello")
            sender, message = await messenger.receive()

    A message has at most 16 MiB. It arrives whole and at most once, and those of one sender arrive in order. Messages
    that are on their way are lost if the connection breaks, or if the receiver stops.

    * `peers`: the "host:port" of each node, by its id. In memory, a list of ids is enough.
    * `transport`: "tcp", "grpc", or the `MemoryNetwork` that the nodes share.
    * `listen`: this node's "host:port"; by default its entry in `peers`.
    * `tls`: this node's certificate, which proves its id to its peers. In memory it is only checked.
    * `cluster`: only messengers with the same name connect. A messenger never connects to a Raft node.

    Raises InvalidArgument or ConfigError for a bad argument. Use a messenger only on the event loop that started it.
    """

    def __init__(
        self,
        node_id: int | str,
        peers: Peers,
        *,
        transport: Literal["tcp", "grpc"] | MemoryNetwork = "tcp",
        listen: str | None = None,
        tls: Tls | None = None,
        cluster: str = "aegis",
    ) -> None:
        own = msgspec.structs.replace(
            peer_hello(node_id, cluster=cluster),
            cluster=MESSENGERS_OF + cluster,
            incarnation=Random().getrandbits(63),  # tells a peer that its connection to an earlier process is dead
            limits=Limits(packet_bytes=PACKET_HEAD.size + MESSAGE_BYTES_MAX),
        )
        self.id = own.node
        self._transport = _make_transport(own, peers, transport, listen, tls)
        self._state: Literal["new", "running", "stopped"] = "new"
        self._outgoing: dict[NodeId, Outgoing] = {}  # by peer, including this node; likewise `_incoming`
        self._incoming: dict[NodeId, Incoming] = {}
        self._inbox: deque[tuple[Incoming, bytes]] = deque()
        self._inbox_changed = asyncio.Event()
        self._handler = _Handler(self)
        self._lifecycle_lock = LifecycleLock()
        self._now: Callable[[], float]  # the event loop's clock, once started
        self._yield_time: float | None = None  # None until the first call in each iteration of the event loop
        self.set_peers(peers)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Listen, and keep connecting to the peers in the background. Raises ConfigError if the port is taken."""
        if self._state != "new":
            raise Unusable(f"messenger {self.id} was started or stopped before: create a new one")
        self._state, self._now = "running", asyncio.get_running_loop().time
        self._handler.report = Reporter(f"node={self.id}", self._now)
        try:
            async with self._lifecycle_lock.held():
                await self._transport.start(self._handler)
        except BaseException:
            await self.stop()
            raise
        self._outgoing[self.id].send_position()

    async def stop(self) -> None:
        """Wait at most 10 seconds for sent messages to arrive at the connected peers, and disconnect.

        Messages that weren't received here are discarded. Waiting calls raise Unusable, and `async for` ends. A call
        during another one waits too.
        """
        self._state = "stopped"
        self._inbox.clear()
        self._inbox_changed.set()
        for outgoing in self._outgoing.values():
            outgoing.changed.set()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(STOP_SECONDS):
                    await self._wait_arrived()
        finally:
            await self._lifecycle_lock.finish(self._disconnect)

    async def send(self, target: int | str, message: Buffer, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Queue `message` for the node `target`, which may be this one. A return doesn't prove that it will arrive.

        The call waits while the peer is not connected, or has 4 MiB of this node's messages left to receive. After
        `timeout` seconds it raises Unavailable or Overloaded, respectively. It raises LimitExceeded above 16 MiB, and
        InvalidArgument for a node that isn't a peer. A call that raises or is cancelled has sent nothing.
        """
        if type(target) is not str or (outgoing := self._outgoing.get(target)) is None:
            outgoing = self._find_outgoing(target)
        if type(message) is not bytes:
            message = _copy_as_bytes(message)
        if (size := len(message)) > MESSAGE_BYTES_MAX:
            raise LimitExceeded("the message", size, MESSAGE_BYTES_MAX, remedy="split it into several messages")
        if timeout is not TIMEOUT_SECONDS:
            timeout = _seconds_of(timeout)
        if outgoing.position >= outgoing.limit or outgoing.waiter_count or self._state != "running" or self._is_busy():
            await self._wait_room(outgoing, timeout)
        if size >= BATCH_BYTES:
            outgoing.position += size + OVERHEAD_BYTES
            outgoing.send_alone(message)
            return
        if not outgoing.batch:
            outgoing.begin_batch()
        outgoing.batch.append(message)
        outgoing.position += size + OVERHEAD_BYTES
        if outgoing.position >= outgoing.batch_limit:
            outgoing.flush()

    async def receive(self) -> tuple[NodeId, bytes]:
        """Wait for the next message from any node, and return its sender's id, which is text, and the message.

        `async for sender, message in messenger` repeats this until `stop`. A call that is cancelled, as by
        `asyncio.timeout`, loses no message. Raises Unusable unless the messenger is running.
        """
        if self._inbox and self._is_busy():
            await self._pause()
            self._begin_work()
        while not self._inbox:
            self._check_running()
            self._inbox_changed.clear()
            await self._inbox_changed.wait()
            self._begin_work()
        incoming, message = self._inbox.popleft()
        cost = len(message) + OVERHEAD_BYTES
        incoming.held_bytes -= cost
        incoming.taken_bytes += cost
        if incoming.taken_bytes >= GRANT_BYTES:
            incoming.send_grant()
        return incoming.peer, message

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[NodeId, bytes]:
        try:
            return await self.receive()
        except Unusable:
            if self._state == "stopped":
                raise StopAsyncIteration from None
            raise

    @property
    def address(self) -> str:
        """The "host:port" at which this node listens, with the chosen port after `start`; "" in memory."""
        return self._transport.address if isinstance(self._transport, TcpPeerTransport) else ""

    def connected(self) -> set[NodeId]:
        """Return the other nodes that are connected now."""
        peers = {peer for peer, outgoing in self._outgoing.items() if outgoing.is_connected and peer != self.id}
        return peers if self._state == "running" else set()

    def set_peers(self, peers: Peers) -> None:
        """Exchange messages with these nodes from now on, and disconnect all others."""
        names = parse_peer_ids(peers) | {self.id}
        if isinstance(self._transport, TcpPeerTransport):
            self._transport.set_peers(_parse_addresses(peers, self.id))
        elif self._state != "stopped":
            self._transport.set_peers(names)
        for peer in self._outgoing.keys() - names:
            self._outgoing.pop(peer).on_disconnected()
            del self._incoming[peer]
        for peer in sorted(names - self._outgoing.keys()):
            self._outgoing[peer] = Outgoing(peer, self._send_packet)
            self._incoming[peer] = Incoming(peer, self._send_packet)
            if self._state == "running":  # a MemoryNetwork doesn't reconnect a peer that was removed only for a moment
                self._outgoing[peer].send_position()

    def _find_outgoing(self, target: int | str) -> Outgoing:
        """Return the state of the peer `target`. Raises InvalidArgument if it is none."""
        name = parse_node_id(target)
        if name not in self._outgoing:
            raise InvalidArgument(f"{name} is not a peer of {self.id}: add it to `peers`, or call `set_peers`")
        return self._outgoing[name]

    def _check_running(self) -> None:
        """Raise Unusable before `start` and after `stop`."""
        if self._state == "new":
            raise Unusable(f"messenger {self.id} isn't started: use `async with`, or call `start`")
        if self._state == "stopped":
            raise Unusable(f"messenger {self.id} is stopped: create a new one")

    def _is_busy(self) -> bool:
        """Return whether the program has been sending or receiving for too long without yielding to the event loop."""
        if self._yield_time is None:
            self._begin_work()
            return False
        return self._now() > self._yield_time

    async def _pause(self) -> None:
        """Leave the event loop to the transport, for longer after longer work."""
        overrun = self._now() - (self._yield_time or 0)
        await asyncio.sleep(PAUSE_SHARE * min(BUSY_SECONDS + overrun, 2))

    def _begin_work(self) -> None:
        """Let the current task use the event loop for BUSY_SECONDS."""
        if self._yield_time is None:
            asyncio.get_running_loop().call_soon(self._end_work)
        self._yield_time = self._now() + BUSY_SECONDS

    def _end_work(self) -> None:
        """Note that the event loop has begun another iteration."""
        self._yield_time = None

    async def _wait_room(self, outgoing: Outgoing, seconds: float) -> None:
        """Wait behind earlier calls until a message may be sent. Raises the errors of `send`."""
        loop, limit = asyncio.get_running_loop(), asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def expire() -> None:
            """End the call, unless the peer has room and only this node's busy tasks hold it up."""
            nonlocal timer
            if outgoing.position < outgoing.limit:
                timer = loop.call_later(BUSY_SECONDS, expire)
            else:
                limit.reschedule(0)

        timer = loop.call_later(seconds, expire)
        outgoing.waiter_count += 1
        try:
            async with limit, outgoing.turn:
                self._check_running()
                if self._is_busy():
                    await self._pause()
                should_ask = True  # a MemoryNetwork that is cut for a moment loses packets without a disconnection
                while True:
                    self._check_running()
                    if self._find_outgoing(outgoing.peer) is not outgoing:
                        raise Unavailable(f"{outgoing.peer} was removed and added again during the call: send again")
                    if outgoing.position < outgoing.limit:
                        self._begin_work()
                        return
                    if should_ask:
                        outgoing.send_position()
                    outgoing.changed.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(ASK_SECONDS if outgoing.is_connected else None):
                            await outgoing.changed.wait()
                    should_ask = not outgoing.changed.is_set()
        except TimeoutError:
            raise self._timeout_error(outgoing, seconds) from None
        finally:
            timer.cancel()
            outgoing.waiter_count -= 1

    def _timeout_error(self, outgoing: Outgoing, seconds: float) -> Overloaded | Unavailable:
        """Return the error of a `send` that has waited in vain."""
        if outgoing.is_connected:
            return Overloaded(
                f"after {seconds:g} s, {outgoing.peer} still has too many messages of {self.id} to receive: send more "
                "slowly, or check that it calls `receive`"
            )
        return Unavailable(
            f"after {seconds:g} s, {outgoing.peer} is not connected to {self.id}: check that its messenger runs, that "
            "each lists the other's address, and that `cluster` and `tls` match"
        )

    async def _wait_arrived(self) -> None:
        """Wait until each peer has confirmed the arrival of all messages, or is not connected."""
        unconfirmed = [each for each in self._outgoing.values() if each.arrived < each.position]
        for outgoing in unconfirmed:
            outgoing.send_position()
        for outgoing in unconfirmed:
            while outgoing.is_connected and outgoing.arrived < outgoing.position:
                outgoing.changed.clear()
                await outgoing.changed.wait()

    async def _disconnect(self) -> None:
        """Stop the transport, and end the waits of other calls of `stop`."""
        await self._transport.stop()
        for outgoing in self._outgoing.values():
            outgoing.on_disconnected()

    def _send_packet(self, target: NodeId, packet: bytes, is_bulk: bool) -> None:
        """Hand a packet to the transport, or to this node's own handler."""
        if target == self.id:
            kind, body = packet[PACKET_HEAD.size - 1], packet[PACKET_HEAD.size :]
            asyncio.get_running_loop().call_soon(self._handler.on_peer_packet, target, kind, body)
        else:
            self._transport.send(target, packet, bulk=is_bulk)


class _Handler(PeerHandler):
    """A messenger's callbacks for its transport. They are apart from it, because they aren't for its users."""

    report: Reporter  # once the messenger has started

    def __init__(self, messenger: Messenger) -> None:
        self._messenger = messenger

    def judge_peer(self, hello: Hello) -> str:
        """Refuse a node that isn't listed."""
        messenger = self._messenger
        return "" if hello.node in messenger._outgoing else f"the caller is not among the peers of {messenger.id}"

    def on_peer_refused(self, hello: Hello) -> None:
        """Do nothing: the transport keeps dialing."""
        return

    def on_peer_called(self, hello: Hello) -> None:
        """Do nothing: the peer will ask for a grant."""
        return

    def on_peer_up(self, hello: Hello) -> None:
        """Ask for a grant, and repeat the last one to the peer, which may have been lost."""
        self._messenger._outgoing[hello.node].send_position()
        self._messenger._incoming[hello.node].send_grant()

    def on_peer_down(self, peer: NodeId) -> None:
        """Let later messages wait for a new connection."""
        if (outgoing := self._messenger._outgoing.get(peer)) is not None:
            outgoing.on_disconnected()

    def on_peer_packet(self, source: NodeId, kind: int, body: bytes) -> None:
        """Put messages into the inbox, or handle a packet of the flow control."""
        messenger = self._messenger
        if (incoming := messenger._incoming.get(source)) is None:
            return  # it was removed while the packet was on its way
        try:
            content = decode_body(kind, body)
            if isinstance(content, list):
                self._add_to_inbox(incoming, content)
            elif kind != GRANT:
                incoming.on_position(*content)
            elif source == messenger.id or source in messenger._transport.connected():  # a grant has its own connection
                messenger._outgoing[source].on_grant(*content)
        except ProtocolError as error:
            self.report.log_rate_limited(source, f"peer={source}: dropped a packet: {error}")

    def _add_to_inbox(self, incoming: Incoming, messages: list[bytes]) -> None:
        """Keep `messages` for `receive`. Raises ProtocolError if their sender ignores its limit."""
        if incoming.held_bytes >= 2 * WINDOW_BYTES:
            raise ProtocolError("the peer sends more messages than it was granted")
        if self._messenger._state == "running":
            incoming.held_bytes += sum(map(len, messages)) + OVERHEAD_BYTES * len(messages)
            self._messenger._inbox.extend(zip(repeat(incoming), messages))
            self._messenger._inbox_changed.set()


def _make_transport(
    own: Hello, peers: Peers, transport: object, listen: str | None, tls: Tls | None
) -> MemoryPeerTransport | TcpPeerTransport:
    """Return the transport that a messenger's arguments name, without peers. Raises InvalidArgument or ConfigError."""
    credentials = load_credentials(tls, own.node)
    if isinstance(transport, MemoryNetwork):
        return transport.transport(own, ())
    if transport not in ("tcp", "grpc"):
        raise InvalidArgument(f"transport = {shortened(transport)}: give 'tcp', 'grpc' or a MemoryNetwork")
    addresses = _parse_addresses(peers, own.node)
    if listen is None and (listen := addresses.get(own.node)) is None:
        raise ConfigError(f"peers has no address for this node, {own.node}: add it, or give listen='host:port'")
    parse_address(listen, what="listen", any_port=True)
    if transport == "tcp":
        return TcpPeerTransport(own, {}, listen=listen, credentials=credentials)
    require_grpc("transport = 'grpc'")
    from aegis_replication.transport.grpc.ports import GrpcPeerTransport

    return GrpcPeerTransport(own, {}, listen=listen, credentials=credentials)


def _parse_addresses(peers: Any, own: NodeId) -> dict[NodeId, str]:
    """Return the addresses in `peers` by name. Only that of `own` may have the port 0.

    Raises InvalidArgument or ConfigError.
    """
    addresses = parse_peer_addresses(peers)
    for peer, address in addresses.items():
        parse_address(address, what=f"address of peer {peer}", any_port=peer == own)
    return addresses


def _copy_as_bytes(message: Buffer) -> bytes:
    """Return a copy of `message`, which its owner may change after the call. Raises InvalidArgument."""
    try:
        return memoryview(message).tobytes()
    except TypeError:
        raise InvalidArgument(
            f"a message must be bytes, not {type(message).__name__}: encode it, as with json.dumps(value).encode()"
        ) from None


def _seconds_of(timeout: float) -> float:
    """Return `timeout` as a float. Raises InvalidArgument unless it is a number of seconds above 0."""
    seconds = as_real_number(timeout)
    if seconds is None or not seconds > 0:
        raise InvalidArgument(f"timeout = {timeout!r}: give a number of seconds above 0, such as {TIMEOUT_SECONDS:g}")
    return seconds
