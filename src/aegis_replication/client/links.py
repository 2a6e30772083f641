"""The connections of a client: one link for each node in use, made at first use."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Protocol

from aegis_replication.errors import Refused, Unavailable
from aegis_replication.ids import NodeId
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies
from aegis_replication.transport.kinds import wait_streams_closed


class Dialer(Protocol):
    """Makes connections to the ports of nodes that clients use."""

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        """Return a connection to `address` after its handshake. Raises Unavailable, Refused or ProtocolError."""


class Link:
    """One connection to a node, and when the node was heard."""

    __slots__ = ("address", "asked_at", "connection", "heard_at")

    def __init__(self, address: str, now: float) -> None:
        self.address = address
        self.connection: ClientConnection
        self.heard_at = now  # when the last packet came
        self.asked_at: float | None = None  # when the node was asked for a sign of life; None: not since `heard_at`


class Links:
    """The links of one client, by address. A link that was lost is made anew at its next use.

    `on_replies` is told the link and the packets that came, `on_lost` the link that has ended and the reason.
    """

    __slots__ = ("_dialer", "_dialing", "_links", "_on_lost", "_on_replies", "is_sharded")

    def __init__(
        self, dialer: Dialer, on_replies: Callable[[Link, Sequence[bytes]], None], on_lost: Callable[[Link, str], None]
    ) -> None:
        self._dialer, self._on_replies, self._on_lost = dialer, on_replies, on_lost
        self._links: dict[str, Link] = {}
        self._dialing: dict[str, asyncio.Task[Link]] = {}  # connections that are being made, by address
        self.is_sharded: bool | None = None  # as the first node has said in its handshake; None: none has yet

    async def get(self, address: str, timeout: float) -> Link:
        """Return the link to `address`, connecting if there is none. Raises what `Dialer.dial` raises."""
        link = self._links.get(address)
        if link is not None:
            return link
        task = self._dialing.get(address)
        if task is None:
            task = self._dialing[address] = asyncio.get_running_loop().create_task(self._dial(address, timeout))
            task.add_done_callback(ignore_error)
            return await asyncio.shield(task)  # a caller that gives up leaves the link to others
        try:
            async with asyncio.timeout(timeout):  # the caller who began to connect may have more time
                return await asyncio.shield(task)
        except TimeoutError:
            raise Unavailable(f"{address}: no connection within {timeout:g} s") from None

    async def _dial(self, address: str, timeout: float) -> Link:
        """Make a new connection, and enter it in the table."""
        now = asyncio.get_running_loop().time
        link = Link(address, now())
        try:
            link.connection = await self._dialer.dial(
                address,
                timeout=timeout,
                on_replies=partial(self._on_replies, link),
                on_lost=partial(self._on_lost, link),
            )
        finally:
            del self._dialing[address]
        is_sharded = link.connection.hello.is_sharded
        if self.is_sharded not in (None, is_sharded):
            link.connection.close()
            raise Refused(
                f"{address} belongs to a cluster {'with' if is_sharded else 'without'} shards, unlike the first node "
                "that this client reached: check the addresses, and make a new client"
            )
        self.is_sharded = is_sharded
        link.heard_at = now()
        self._links[address] = link
        return link

    def all(self) -> list[Link]:
        """Return the links that are in use."""
        return [*self._links.values()]

    def addresses(self) -> dict[NodeId, str]:
        """Return the address of each node's oldest link."""
        return {link.connection.hello.node: address for address, link in reversed(self._links.items())}

    def has(self, link: Link) -> bool:
        """Whether `link` is still in use: not lost, nor replaced by a later one to the same address."""
        return self._links.get(link.address) is link

    def forget(self, link: Link) -> None:
        """Remove a broken link from the table."""
        if self.has(link):
            del self._links[link.address]

    async def close(self) -> None:
        """Close all connections, and stop making new ones."""
        dialing = [*self._dialing.values()]
        for task in dialing:
            task.cancel()
        await asyncio.gather(*dialing, return_exceptions=True)
        links, self._links = self._links, {}
        for link in links.values():
            link.connection.close()
        await wait_streams_closed()


def ignore_error(future: "asyncio.Future[Any]") -> None:
    """Keep asyncio from warning about the error of a future that nobody may await."""
    if future.done() and not future.cancelled():
        future.exception()
