"""Asks every node that a client knows for its status."""

import asyncio
from contextlib import suppress
from typing import Any

import msgspec

from aegis_replication._base.ids import DATA_GROUP, NodeId
from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.links import SETUP_SECONDS_MAX
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.status import ObjectStatus, parse_status
from aegis_replication.errors import AegisError


class NodeStatus(msgspec.Struct, frozen=True):
    """A node's status report, or the error that prevented it. Returned by `Client.status`."""

    address: str  # at which the node was asked
    report: dict[str, Any] = {}  # all that the node says, as `aegis status -o json` prints it; empty after an error
    error: str = ""  # why there is no report; "" when there is one

    @property
    def node(self) -> NodeId | None:
        """The node's name, such as "n1"; None if the node didn't respond."""
        return parse_status(self.report).node or None

    @property
    def role(self) -> str:
        """The node's role, such as "leader", "follower" or "candidate"; "unreachable" if the node didn't respond."""
        return next((group.role for group in parse_status(self.report).groups.values()), "unreachable")

    @property
    def object_count(self) -> int:
        """The number of CRDT objects on the node; 0 if the node didn't respond."""
        return self._objects.count

    @property
    def has_object_changes(self) -> bool:
        """Whether the node has any update or delete of a CRDT object."""
        return bool(self._objects.changes)

    @property
    def _objects(self) -> ObjectStatus:
        objects = parse_status(self.report).objects
        return ObjectStatus() if objects is msgspec.UNSET else objects


async def ask_statuses(exchange: Exchange, seconds: float, *, is_adaptive: bool) -> tuple[NodeStatus, ...]:
    """Return one status of each node, ordered by name. Former addresses that don't answer are left out.

    All nodes must reply within `seconds`; `is_adaptive` shortens each node's timeout according to its latency.
    """
    deadline = deadline_in(seconds)

    async def ask(address: str) -> NodeStatus:
        """Return the status of the node at `address`, or why it gave none."""
        timeout = min(seconds_until(deadline), exchange.ask_seconds(address) if is_adaptive else seconds)
        try:
            link, body = await exchange.ask_node(
                address, wire.STATUS, DATA_GROUP, b"", "status", timeout, allow_unverified=True
            )
            exchange.note_status(link, body)
        except AegisError as error:
            return NodeStatus(address, error=str(error))
        return NodeStatus(address, msgspec.msgpack.decode(body))  # with the fields of newer releases

    if is_adaptive:
        with suppress(AegisError):  # each status reports the error
            await exchange.wait_connected(min(seconds, SETUP_SECONDS_MAX))
    book, asked = exchange.addresses, dict[str, NodeStatus]()
    while missing := [address for address in book.endpoints if address not in asked]:
        asked.update(zip(missing, await asyncio.gather(*map(ask, missing)), strict=True))
    found = {status.node: status for status in reversed(asked.values()) if status.node}
    for address in book.endpoints:
        owner = found.get(book.owners.get(address, ""))
        has_moved = owner is not None and parse_status(owner.report).client_address not in ("", address)
        if not (asked[address].node or has_moved or address in book.former):
            found.setdefault(address, asked[address])
    return tuple(found[name] for name in sorted(found))
