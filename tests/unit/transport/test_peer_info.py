"""Tests that PeerInfo reaches other nodes unchanged in the handshake."""

from typing import Any

import msgspec
import pytest

from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import (
    LENGTH,
    Hello,
    Limits,
    decode_hello,
    encode_hello,
    own_hello,
    read_peer_info,
    with_peer_info,
)
from aegis_replication.errors import ConfigError
from aegis_replication.log import EntryId
from aegis_replication.transport.handshake import fit_hello

# For each type of a field a value that no field has by default.
OTHER_THAN_DEFAULT = {
    ClusterSettings | None: ClusterSettings("all", 4096),
    int: 2**40,
    str: "said",
    bool: True,
    bytes: b"said",
    EntryId: EntryId(7, 300),
    tuple[int, ...]: (2**63, 7),
    tuple[str, ...]: ("said",),
    EntryId | None: EntryId(5, 200),
}
SAID: Any = {field.name: OTHER_THAN_DEFAULT[field.type] for field in msgspec.structs.fields(PeerInfo)}


def received(hello: Any) -> PeerInfo:
    packet = encode_hello(hello)
    return read_peer_info(decode_hello(packet[LENGTH.size], packet[LENGTH.size + 1 :]))


def test_every_peer_info_field_round_trips_through_handshake() -> None:
    peer_info = PeerInfo(**SAID)

    assert received(own_hello("c", "n1", peer_info, Limits())) == peer_info


def test_updating_peer_info_replaces_all_fields_except_commands() -> None:
    """A transport omits commands that don't fit into the handshake. An update must not add them again."""
    first = own_hello("c", "n1", PeerInfo(), Limits())

    later = with_peer_info(first, PeerInfo(**SAID))

    assert received(later) == PeerInfo(**{**SAID, "commands": b""})


def test_cluster_name_too_long_for_handshake_raises_config_error() -> None:
    with pytest.raises(ConfigError, match="cluster"):
        fit_hello(Hello("peer", 2, 2, cluster="c" * 4000))
