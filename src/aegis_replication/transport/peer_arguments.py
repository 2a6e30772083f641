"""The handshake of a peer transport that a program creates itself, and the checks of such a transport's arguments."""

from collections.abc import Iterable, Mapping
from reprlib import repr as shortened
from typing import Any, Final

from aegis_replication._base.arguments import several
from aegis_replication._base.ids import NodeId, parse_node_id
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import LENGTH, MESSAGE_KINDS, OWN_KINDS, Hello, limits_for, own_hello
from aegis_replication.errors import InvalidArgument, LimitExceeded

DELIVERED_KINDS: Final = MESSAGE_KINDS | OWN_KINDS
"""The kinds of packets that a transport takes from a sender, and gives to a handler."""

MESSENGERS_OF: Final = "messengers of "
"""The start of a Messenger's cluster name in its handshake, so that it never connects to a Raft node."""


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


def check_packet(packet: bytes, bytes_max: int) -> int:
    """Return the size of `packet`. Raises InvalidArgument if a peer would close the connection because of it.

    A packet of a program's own kind raises LimitExceeded above `bytes_max`. One of Raft's is dropped later instead,
    since a node must not stop over it.
    """
    size = len(packet) if type(packet) is bytes else 0  # a buffer could change while it is queued
    if size <= LENGTH.size or LENGTH.unpack_from(packet)[0] != size - LENGTH.size:
        raise InvalidArgument(
            f"{shortened(packet)} is not a packet: give the result of encode_message(group, message), or send bytes of "
            "your own with a Messenger"
        )
    if (kind := packet[LENGTH.size]) not in DELIVERED_KINDS:
        raise InvalidArgument(f"packet kind {kind} is reserved: give your own packets a kind from 128 to 254")
    if size > bytes_max and kind in OWN_KINDS:
        raise LimitExceeded("the packet", size, bytes_max)
    return size
