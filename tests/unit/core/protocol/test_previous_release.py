"""The messages that have gained fields since release 0.10.0 still pass between the two releases."""

import msgspec
import pytest

from aegis_replication._core.consensus.messages import StateDigest, StateWanted
from aegis_replication._core.protocol import wire

DIGEST = b"\xaa" * 16
# Each message, with all fields as that release sends them. It ignores any further ones.
RELEASED = [
    (StateWanted(7, (("n3", 5),)), [7, [["n3", 5]]]),
    (StateDigest(7, 2, DIGEST), [7, 2, DIGEST, {}]),
]


@pytest.mark.parametrize(("message", "fields"), RELEASED, ids=["wanted", "digest"])
def test_comparison_message_is_understood_in_both_directions(message, fields):
    packet = wire.encode_message(1, message)
    kind, group, body = packet[4], packet[5:9], packet[9:]

    assert msgspec.msgpack.decode(body)[: len(fields)] == fields
    assert wire.decode_message(kind, group + msgspec.msgpack.encode(fields)) == (1, message)
