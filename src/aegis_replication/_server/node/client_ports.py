"""Node-wide connection ids for several client ports, each of which numbers its own connections.

To the node, connection `c` of the port at `position` has the number `c * count + position`, where `count` is how many
ports there are. So `number % count` is the port's position, and `number // count` its connection.
"""

from collections.abc import Sequence
from typing import Protocol

from aegis_replication._base.ids import ConnectionNumber
from aegis_replication._core.protocol import wire
from aegis_replication.transport.base import ClientPort, Origin


class RequestHandler(Protocol):
    """The node interface that client ports use."""

    def on_requests(
        self, connection: ConnectionNumber, requests: Sequence[wire.Request], *, may_run_turn: bool = False
    ) -> None:
        """Take the requests of one read from a client."""

    def on_client_gone(self, connection: ConnectionNumber) -> None:
        """Forget a client's connection."""


class PortHandler:
    """Forwards one port's events to the node, with node-wide connection ids."""

    def __init__(self, node: RequestHandler, position: int, count: int) -> None:
        self._node, self._port_index, self._port_count = node, position, count

    def on_requests(self, connection: int, requests: Sequence[wire.Request]) -> None:
        """Hand the requests of one read to the node."""
        self._node.on_requests(connection * self._port_count + self._port_index, requests)

    def on_client_read(self, connection: int, requests: Sequence[wire.Request]) -> None:
        """Hand the requests of one read to the node, which may reply within this call."""
        self._node.on_requests(connection * self._port_count + self._port_index, requests, may_run_turn=True)

    def on_client_gone(self, connection: int) -> None:
        """Tell the node that a client has gone."""
        self._node.on_client_gone(connection * self._port_count + self._port_index)


def origin_of(client_ports: Sequence[ClientPort], connection: ConnectionNumber) -> Origin:
    """Return where an open connection comes from."""
    number, position = divmod(connection, len(client_ports))
    return client_ports[position].origin(number)


def reply_all(client_ports: Sequence[ClientPort], replies: Sequence[tuple[ConnectionNumber, bytes]]) -> None:
    """Send each (connection, packet) to its client, with one write to each connection."""
    count = len(client_ports)
    if len(replies) == 1:
        connection, packet = replies[0]
        client_ports[connection % count].reply(connection // count, packet)
        return
    joined: dict[ConnectionNumber, list[bytes]] = {}
    for connection, packet in replies:
        if connection in joined:
            joined[connection].append(packet)
        else:
            joined[connection] = [packet]
    for connection, packets in joined.items():
        packet = packets[0] if len(packets) == 1 else b"".join(packets)
        client_ports[connection % count].reply(connection // count, packet, len(packets))
