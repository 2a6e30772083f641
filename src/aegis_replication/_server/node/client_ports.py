"""Node-wide connection ids for several client ports, each of which numbers its own connections.

To the node, connection `c` of the port at `position` has the number `c * count + position`, where `count` is how many
ports there are. So `number % count` is the port's position, and `number // count` its connection.
"""

from collections.abc import Sequence

import msgspec

from aegis_replication._base.ids import ConnectionNumber
from aegis_replication._core.protocol import wire
from aegis_replication.transport.addresses import is_unreachable
from aegis_replication.transport.base import ClientPort, OpensTunnels, Origin


def origin_of(client_ports: Sequence[ClientPort], connection: ConnectionNumber) -> Origin:
    """Return where an open connection comes from."""
    number, position = divmod(connection, len(client_ports))
    return client_ports[position].origin(number)


def open_tunnel(client_ports: Sequence[ClientPort], connection: ConnectionNumber, request: int, address: str) -> None:
    """Answer a request for a tunnel to the member that advertises `address`; "": there is no such member."""
    number, position = divmod(connection, len(client_ports))
    port = client_ports[position]
    if address and not is_unreachable(address) and isinstance(port, OpensTunnels):
        port.open_tunnel(number, request, address)
    else:
        why = msgspec.msgpack.encode("this port has no route to a member of that name")
        port.reply(number, wire.encode_reply(request, wire.REFUSED, why))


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
