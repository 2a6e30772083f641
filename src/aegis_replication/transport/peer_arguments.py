"""The handshake of a peer transport that a program creates itself, and the checks of such a transport's arguments."""

import struct
from collections.abc import Iterable, Mapping
from reprlib import repr as shortened
from typing import Any

from aegis_replication._base.arguments import several
from aegis_replication._base.ids import NodeId, parse_node_id
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import LENGTH, Hello, limits_for, own_hello
from aegis_replication.errors import InvalidArgument


def peer_hello(node_id: int | str, *, cluster: str = "aegis") -> Hello:
    """Return the handshake with which a peer transport introduces its node: the argument `own` of its constructor.

    Only transports of the same `cluster` connect to each other. Raises InvalidArgument for an invalid id or name.
    """
    if type(cluster) is not str or not cluster:
        raise InvalidArgument(f"cluster = {cluster!r}: give a name, such as 'orders'")
    return own_hello(cluster, parse_node_id(node_id), PeerInfo(), limits_for(None))


def check_hello(own: object) -> None:
    """Raise InvalidArgument unless `own` is a handshake."""
    if not isinstance(own, Hello):
        raise InvalidArgument(f"own = {shortened(own)} is not a handshake: give peer_hello(node_id)")


def parse_peer_ids(peers: Iterable[int | str]) -> frozenset[NodeId]:
    """Return the ids in `peers` as names. Raises InvalidArgument."""
    return frozenset(map(parse_node_id, several("peers", peers)))


def parse_peer_addresses(peers: Mapping[Any, str]) -> dict[NodeId, str]:
    """Return `peers` with its ids as names. Raises InvalidArgument."""
    if not isinstance(peers, Mapping):
        raise InvalidArgument(f"peers = {shortened(peers)}: give each id with its address, as {{2: '127.0.0.1:7102'}}")
    return {peer if isinstance(peer, str) else parse_node_id(peer): address for peer, address in peers.items()}


def check_packet(packet: bytes) -> None:
    """Raise InvalidArgument unless `packet` begins with its length. A peer would close the connection otherwise."""
    try:
        is_whole = LENGTH.unpack_from(packet)[0] == len(packet) - LENGTH.size
    except TypeError, struct.error:
        is_whole = False
    if not is_whole:
        raise InvalidArgument(f"{shortened(packet)} is not a packet: give the result of encode_message(group, message)")
