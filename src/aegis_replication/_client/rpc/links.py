"""The connections of a client: one link for each node in use, made at first use."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence, Sized
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._client.rpc.address_book import AddressBook, ClusterIdentity
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.peer_info import OPENS_TUNNELS
from aegis_replication._core.protocol import wire
from aegis_replication.errors import AegisError, Refused, Unauthenticated, Unavailable
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies
from aegis_replication.transport.dialing import first_connected, no_answer
from aegis_replication.transport.kinds import wait_streams_closed

DIAL_SECONDS: Final = 20.0  # for one attempt to connect, which continues after its callers have stopped waiting
REDIAL_SECONDS: Final = 3.0  # until a caller starts a parallel attempt, in case the earlier ones hang
SETUP_SECONDS_MAX: Final = 4.0  # cap on measured latency; a slower handshake indicates a stalled node
TUNNEL_SECONDS: Final = 8.0  # for one attempt to connect through a relay

DIAL_SLOTS: Final = 64  # concurrent handshakes with one address

_slots: "WeakValueDictionary[tuple[int, str], asyncio.Semaphore]" = WeakValueDictionary()


class Dialer(Protocol):
    """Opens connections to the client ports of nodes.

    It may also have `open_channel(login, link, seconds)`, `dial_through(tunnel, node, address, on_replies, on_lost)`,
    and `explain_silence()`.
    """

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to `address` after its handshake. Raises Unavailable, Refused or ProtocolError."""


class Channel(Protocol):
    """A second way to a link's node, on which a blocking caller sends one request at a time from its own thread."""

    def ask(self, kind: int, group: GroupId, body: bytes, seconds: float) -> tuple[int, bytes] | None:
        """Send a request, and return the status and body of its reply; None if none comes within `seconds`."""

    def close(self) -> None:
        """End the channel, on any thread."""


class Connector(NamedTuple):
    """The steps of each new connection of a client. A node of another cluster is refused before it sees a token."""

    dialer: Dialer
    identity: ClusterIdentity
    log_in: "Callable[[Link], None]"


class Link:
    """One connection to a node, with its keepalive state."""

    def __init__(self, address: str, now: float) -> None:
        self.address = address
        self.connection: ClientConnection
        self.received_at = now  # when the last packet came
        self.keepalive_sent_at: float | None = None  # when a keepalive was sent; None: not since `received_at`
        self.cluster_id = 0  # 0: not reported
        self.notice: wire.Hello | None = None  # the handshake in the latest settings notice
        self.is_unverified = False  # the client knows its cluster id, but the node has none yet
        self.is_relayed = False  # the connection is a tunnel through another address
        self.setup_seconds = 0.0  # how long connecting took: two round trips or more
        # At most one, under the key None. A thread removes it in order to use or close it, which a dict does in one
        # step and without an exception that could be mistaken for that of a signal handler.
        self.channels: dict[None, Channel] = {}
        self.channel_ends_at = 0.0

    @property
    def node(self) -> NodeId:
        """The name that the node gave in its handshake."""
        return self.connection.hello.node

    def check_node(self, node: NodeId) -> None:
        """Raise Unavailable unless the link leads to `node`. A load balancer may have chosen another node."""
        if self.node != node:
            raise Unavailable(
                f"{self.address} belongs to {self.node}, not to {node}: check the address that {node} advertises. "
                "Each node needs its own, not that of a load balancer"
            )

    def close(self) -> None:
        """End the connection."""
        self.connection.close()

    def take_channel(self) -> Channel | None:
        """Remove and return the link's channel; None if it has none, or another thread has taken it."""
        return self.channels.pop(None, None)

    def keep_channel(self, channel: Channel) -> None:
        """Make `channel` the link's channel."""
        self.channels[None] = channel

    def close_channel(self) -> None:
        """Close the link's channel, unless a caller is using it."""
        if (channel := self.take_channel()) is not None:
            channel.close()


class Links:
    """The links of one client, by address. A lost link is reconnected at its next use.

    `on_replies` receives a link and its incoming packets, and `on_lost` receives a lost link and the reason. `calls`
    holds the owner's pending calls.
    """

    def __init__(
        self,
        connector: Connector,
        addresses: AddressBook,
        calls: Sized,
        on_replies: Callable[[Link, Sequence[bytes]], None],
        on_lost: Callable[[Link, str], None],
    ) -> None:
        self._dialer, self.identity, self._log_in = connector
        self._addresses = addresses
        self._dial_through = getattr(self._dialer, "dial_through", None)
        self._calls, self._on_replies, self._on_lost = calls, on_replies, on_lost
        # Receives a node's settings, and whether they have just changed there.
        self.on_settings: Callable[[ClusterSettings, bool], None] = lambda settings, has_changed: None
        self.on_sharded: Callable[[], None] = lambda: None  # called when a handshake shows that shards were enabled
        self._links: dict[str, Link] = {}
        self._attempts: dict[str, dict[asyncio.Task[None], float]] = {}  # by address, each with its start time
        self._at_loop_end: AtLoopEnd | None = None
        self._mismatch = ""  # the last cluster mismatch; cleared when a node is accepted
        self._is_closed = False

    @property
    def is_sharded(self) -> bool | None:
        """Whether the cluster has shards; None before the first handshake."""
        return self.identity.is_sharded

    @property
    def has_instances(self) -> bool:
        """Whether a handshake has shown that classes run as instances beside keys, and not as the only machine."""
        return self.identity.has_instances

    @property
    def cluster_mismatch(self) -> str:
        """If only nodes of another cluster answer, the reason for refusing them; otherwise ""."""
        return "" if self.addresses() else self._mismatch

    def all_support(self, feature: int) -> bool:
        """Return whether all connected nodes have the bit `feature`. Any thread may call this."""
        for link in self._links.copy().values():  # noqa: SIM110 - `all` takes twice as long, in each call of a class
            if not link.connection.hello.features & feature:
                return False
        return True

    async def get(self, address: str, timeout: float, *, allow_unverified: bool = False) -> Link:
        """Return the link to `address`, connecting if there is none. Raises what `Dialer.dial` raises.

        Raises Refused for a node of another cluster and, unless `allow_unverified`, Unavailable for a node of none.
        """
        try:
            link = self._links.get(address) or await self._connect(address, timeout)
        except Unavailable as error:
            if why := self._addresses.tunnel_error(address):
                raise Unavailable(f"{error} ({why})") from None
            raise
        if link.is_unverified and not allow_unverified:
            raise Unavailable(f"{address} has a new directory and has not joined a cluster yet")
        return link

    async def _connect(self, address: str, timeout: float) -> Link:
        """Wait up to `timeout` seconds for a link to `address`, starting an attempt unless a recent one is running."""
        self._check_open()
        loop = asyncio.get_running_loop()
        self._at_loop_end = self._at_loop_end or AtLoopEnd(self._disconnect_if_idle)
        attempts = self._attempts.setdefault(address, {})
        if not attempts or loop.time() - max(attempts.values()) >= REDIAL_SECONDS:
            attempt = loop.create_task(self._dial(address))
            attempt.add_done_callback(partial(self._on_attempt_ended, address))
            attempts[attempt] = inf  # until it has a slot
        ended, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        self._check_open()
        if link := self._links.get(address):
            return link
        for attempt in ended:
            if not attempt.cancelled():
                attempt.result()
        if ended:
            raise Unavailable(f"{address} closed the connection")
        if explain_silence := getattr(self._dialer, "explain_silence", None):
            raise Unavailable(explain_silence())
        timeout = round(timeout, 2)
        why = no_answer(address, timeout) if ":" in address else f"no answer within {timeout:g} s"
        raise Unavailable(f"{address}: {why}: is a node running there?")

    async def _dial(self, address: str) -> None:
        """Make a new connection, enter it in the table, and cancel the other attempts for `address`."""
        now = asyncio.get_running_loop().time
        attempts, attempt = self._attempts[address], asyncio.current_task()
        assert attempt is not None, f"dialing {address} outside of a task"
        async with dial_slot(address, REDIAL_SECONDS):
            began = attempts[attempt] = now()
            link = await self._open(address, began)
        link.cluster_id = link.cluster_id or link.connection.hello.origin
        try:
            self._check_open()
            self._verify(link)
            self._log_in(link)
        except BaseException:
            link.connection.close()
            raise
        if not link.is_relayed:
            self._addresses.on_connected(address, link.connection.hello)
        link.received_at = now()
        link.setup_seconds = min(link.received_at - began, SETUP_SECONDS_MAX)
        self._links[address] = link
        self._report_settings(link)
        for other in attempts.keys() - {attempt}:
            other.cancel()

    async def _open(self, address: str, now: float) -> Link:
        """Return a new link to `address`. If that fails or is slow, and there is a relay, also try a tunnel."""
        route = self._addresses.relay_for(address, now) if self._dial_through else None
        if route is None:
            return await self._open_direct(address, now)
        relay, node = route
        refusals: list[Unauthenticated] = []

        async def connect(via: str, _port: int) -> Link:
            """Connect directly, or through the relay."""
            if via != address:
                try:
                    return await self._open_relayed(address, node, via)
                except Unauthenticated as error:
                    refusals.append(error)
                    raise
            link = await self._open_direct(address, now)
            link.cluster_id = link.cluster_id or link.connection.hello.origin
            try:
                self._verify(link)  # from outside, the address may belong to another cluster
            except BaseException:
                link.close()
                raise
            return link

        try:
            return await first_connected([address, relay], 0, connect)
        except Unavailable:
            if refusals:  # the direct attempt was expected to fail, so its error says less
                raise refusals[0] from None
            raise

    async def _open_direct(self, address: str, now: float) -> Link:
        """Return a new link over a connection to `address` itself."""
        link = Link(address, now)
        self._addresses.on_dialing(address, now)
        try:
            link.connection = await self._dialer.dial(
                address,
                timeout=DIAL_SECONDS,
                on_replies=partial(self._on_replies, link),
                on_lost=partial(self._on_lost, link),
            )
        except Refused:
            self._addresses.on_answered(address)
            raise
        self._addresses.on_answered(address)
        return link

    async def _open_relayed(self, address: str, node: NodeId, relay: str) -> Link:
        """Return a new link to `node`, which advertises `address`, through the node at `relay`.

        Raises Unavailable or Unauthenticated.
        """
        assert self._dial_through is not None, "this dialer has no tunnels"
        now = asyncio.get_running_loop().time
        link = Link(address, now())
        link.is_relayed = True
        try:
            async with asyncio.timeout(TUNNEL_SECONDS):
                tunnel = await self._request_tunnel(node, relay)
                on_replies, on_lost = partial(self._on_replies, link), partial(self._on_lost, link)
                link.connection = await self._dial_through(tunnel, node, address, on_replies, on_lost)
        except Unauthenticated:
            raise
        except (AegisError, TimeoutError) as error:
            why = str(error) or "no answer"
            self._addresses.on_tunnel_failed(address, relay, now(), f"a tunnel through {relay} has failed too: {why}")
            raise Unavailable(f"{address} can't be reached: is a node running there?") from None
        return link

    async def _request_tunnel(self, node: NodeId, relay: str) -> ClientConnection:
        """Return a new connection to `relay` that has become a tunnel to `node`."""
        loop = asyncio.get_running_loop()
        link, outcome = Link(relay, loop.time()), loop.create_future()

        def settle(status: int | None, why: str) -> None:
            """Record the first outcome."""
            if not outcome.done():
                outcome.set_result((status, why))

        def on_replies(packets: Sequence[bytes]) -> None:
            """Look for the reply among notices and the reply to the login."""
            for number, status, body in map(wire.decode_reply, packets):
                if number == 1:
                    settle(status, wire.reply_text(body))

        link.connection = await self._dialer.dial(
            relay, timeout=DIAL_SECONDS, on_replies=on_replies, on_lost=lambda reason: settle(None, reason)
        )
        try:
            hello = link.connection.hello
            link.cluster_id = hello.origin
            self._verify(link)
            if link.is_unverified or not hello.features & OPENS_TUNNELS:
                raise Unavailable(f"{hello.node} opens no tunnels")
            self._log_in(link)
            link.connection.send(wire.encode_request(wire.TUNNEL, 0, 1, node.encode()))
            status, why = await outcome
            if status == wire.UNAUTHENTICATED:
                raise Unauthenticated(f"not authenticated at {hello.node}: present a user's token or certificate")
            if status != wire.OK:
                raise Unavailable(why)
        except BaseException:
            link.close()
            raise
        return link.connection

    def _on_attempt_ended(self, address: str, attempt: "asyncio.Task[None]") -> None:
        """Remove a finished connection attempt."""
        ignore_error(attempt)
        del self._attempts[address][attempt]
        if not self._attempts[address]:
            del self._attempts[address]

    def _check_open(self) -> None:
        """Raise Unavailable after `close`."""
        if self._is_closed:
            raise Unavailable("this client is closed: create a new one")

    def _verify(self, link: Link) -> None:
        """Raise Refused if `link` leads to another cluster, and mark it as unverified if that isn't known yet."""
        hello, was_sharded = link.connection.hello, self.is_sharded
        try:
            self.identity.check(link.address, hello, link.cluster_id)
        except Refused as error:
            self._mismatch = str(error)
            raise
        if was_sharded is False and self.is_sharded:
            self.on_sharded()
        link.is_unverified = bool(
            self.identity.cluster_id and not link.cluster_id and hello.features & wire.REPORTS_ORIGIN
        )
        if not link.is_unverified:
            self._mismatch = ""

    def on_origin_notice(self, link: Link, body: bytes) -> None:
        """Record a cluster id that was reported after the handshake, and drop `link` if the id doesn't match."""
        link.cluster_id = int.from_bytes(body, "little")
        if self.has(link):  # otherwise `_dial` is about to verify it
            try:
                self._verify(link)
            except Refused as error:
                self.drop(link, str(error))

    def on_settings_notice(self, link: Link, body: bytes) -> None:
        """Record settings and limits that changed after the handshake."""
        link.notice = wire.decode_hello(wire.HELLO, body)
        if self.has(link):  # otherwise `_dial` is about to report them
            self._report_settings(link)

    def _report_settings(self, link: Link) -> None:
        """Apply the newest limits of `link`, and pass its node's settings to `on_settings`."""
        if link.notice is not None:
            link.connection.hello = link.notice
        if (settings := link.connection.hello.settings) and not link.is_unverified:
            self.on_settings(settings, link.notice is not None)

    def latency_seconds(self, address: str) -> float:
        """Return the network latency to allow for `address`: a round trip, plus handshakes if not connected."""
        if link := self._links.get(address):
            return link.setup_seconds / 2
        return 1.5 * max((link.setup_seconds for link in self._links.values()), default=0.0)

    def all(self) -> list[Link]:
        """Return the links that are in use."""
        return [*self._links.values()]

    def addresses(self) -> dict[NodeId, str]:
        """Return the address of each verified node's oldest link."""
        return {link.node: link.address for link in reversed(self._links.values()) if not link.is_unverified}

    def has(self, link: Link) -> bool:
        """Whether `link` is still in use: not lost, nor replaced by a later one to the same address."""
        return self._links.get(link.address) is link

    def forget(self, link: Link) -> None:
        """Remove a broken link from the table."""
        if self.has(link):
            del self._links[link.address]
        link.close_channel()

    def drop(self, link: Link, reason: str) -> None:
        """Close `link` and report it as lost, unless it has ended."""
        if self.has(link):
            link.connection.close()
            self._on_lost(link, reason)

    def _disconnect_if_idle(self) -> None:
        """Close all connections before their event loop is closed, unless calls still use them."""
        if not self._calls:
            for link in self.all():
                self.drop(link, "the event loop has ended")

    def close(self) -> None:
        """Close all connections, and stop making new ones."""
        self._is_closed = True
        if self._at_loop_end is not None:
            self._at_loop_end.cancel()
        for attempt in self._running():
            if not attempt.get_loop().is_closed():
                attempt.cancel()
        links, self._links = self._links, {}
        for link in links.values():
            link.close_channel()
            with suppress(RuntimeError):  # the event loop is closed
                link.connection.close()

    def _running(self) -> "list[asyncio.Task[None]]":
        """Return the attempts to connect that have not ended."""
        return [attempt for attempts in self._attempts.values() for attempt in attempts]

    async def wait_closed(self) -> None:
        """Wait until the attempts and streams that `close` has stopped have ended."""
        if running := self._running():
            await asyncio.wait(running)
        await wait_streams_closed()


def ignore_error(future: "asyncio.Future[Any]") -> None:
    """Keep asyncio from warning about the error of a future that nobody may await."""
    if future.done() and not future.cancelled():
        future.exception()


@asynccontextmanager
async def dial_slot(address: str, seconds_max: float) -> AsyncIterator[None]:
    """Wait for a free slot for `address`, and hold it until the block ends or `seconds_max` have passed.

    All clients of an event loop share the slots. Hundreds of handshakes that share a processor all finish late, so the
    node would time all of them out.
    """
    loop = asyncio.get_running_loop()
    slots = _slots.setdefault((id(loop), address), asyncio.Semaphore(DIAL_SLOTS))
    await slots.acquire()
    with ExitStack() as held:
        held.callback(slots.release)
        held.callback(loop.call_later(seconds_max, held.close).cancel)
        yield


class AtLoopEnd:
    """Calls `callback` when `asyncio.run` shuts the running loop down, unless `cancel` was called.

    asyncio has no shutdown hook, but it closes suspended asynchronous generators. Unlike a waiting task, a generator
    isn't listed by `all_tasks` and doesn't keep its owner alive.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback
        self._generator = self._wait()
        with suppress(StopIteration):
            self._generator.__anext__().send(None)

    def cancel(self) -> None:
        """Remove the callback."""
        self._callback = None
        with suppress(StopIteration):
            self._generator.aclose().send(None)

    async def _wait(self) -> AsyncGenerator[None, None]:
        """Stay suspended until closed, then run the callback."""
        try:
            yield
        finally:
            if self._callback is not None:
                self._callback()
