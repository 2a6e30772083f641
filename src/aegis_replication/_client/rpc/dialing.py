"""Open one connection to a node: directly, or through a tunnel at another node."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from typing import Final, Protocol
from weakref import WeakValueDictionary

from aegis_replication._base.ids import NodeId
from aegis_replication._client.rpc.address_book import AddressBook
from aegis_replication._client.rpc.link import Link
from aegis_replication._core.protocol import wire
from aegis_replication.errors import AegisError, Refused, Unauthenticated, Unavailable
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies
from aegis_replication.transport.dialing import first_connected

DIAL_SECONDS: Final = 20.0  # for one attempt to connect, which continues after its callers have stopped waiting
TUNNEL_SECONDS: Final = 8.0  # for one attempt to connect through a relay
DIAL_SLOTS: Final = 64  # concurrent handshakes with one address

_slots: WeakValueDictionary[tuple[int, str], asyncio.Semaphore] = WeakValueDictionary()


class Dialer(Protocol):
    """Opens connections to the client ports of nodes.

    It may also have `open_channel(login, link, seconds)`, `dial_through(tunnel, node, address, on_replies, on_lost)`,
    and `explain_silence()`.
    """

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to `address` after its handshake. Raises Unavailable, Refused or ProtocolError."""


class LinkOpener:
    """Opens the links of one `Links`, whose callbacks it gets. `verify` raises Refused for another cluster's node."""

    def __init__(
        self,
        dialer: Dialer,
        addresses: AddressBook,
        verify: Callable[[Link], None],
        log_in: Callable[[Link], None],
        on_replies: Callable[[Link, Sequence[bytes]], None],
        on_lost: Callable[[Link, str], None],
    ) -> None:
        self._dialer, self._addresses = dialer, addresses
        self._dial_through = getattr(dialer, "dial_through", None)
        self._verify, self._log_in = verify, log_in
        self._on_replies, self._on_lost = on_replies, on_lost

    async def open(self, address: str, now: float) -> Link:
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
            if link.is_unverified:
                raise Unavailable(f"{hello.node} doesn't know its cluster yet, and so opens no tunnels")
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
