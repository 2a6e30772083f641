"""What a node says of itself reaches its peers whole, by the handshake's bytes."""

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
}
SAID: Any = {field.name: OTHER_THAN_DEFAULT[field.type] for field in msgspec.structs.fields(PeerInfo)}


def received(hello: Any) -> PeerInfo:
    packet = encode_hello(hello)
    return read_peer_info(decode_hello(packet[LENGTH.size], packet[LENGTH.size + 1 :]))


def test_each_field_of_an_introduction_is_in_the_handshake() -> None:
    peer_info = PeerInfo(**SAID)

    assert received(own_hello("c", "n1", peer_info, Limits())) == peer_info


def test_a_later_introduction_takes_the_place_of_the_first_but_for_the_commands() -> None:
    """A transport leaves out commands that find no room: they must not come back."""
    first = own_hello("c", "n1", PeerInfo(), Limits())

    later = with_peer_info(first, PeerInfo(**SAID))

    assert received(later) == PeerInfo(**{**SAID, "commands": b""})


def test_a_cluster_name_that_fits_no_handshake_is_refused_at_once() -> None:
    with pytest.raises(ConfigError, match="cluster"):
        fit_hello(Hello("peer", 1, 1, cluster="c" * 4000))
