"""The messages that have gained fields since release 0.10.0 still pass between the two releases."""

import msgspec
import pytest

from aegis_replication._core.consensus.messages import Floor, RequestVote, StateDigest, StateWanted, VoteReply
from aegis_replication._core.protocol import wire
from aegis_replication.log import EntryId

DIGEST = b"\xaa" * 16
# Each message, with all fields as that release sends them. It ignores any further ones.
RELEASED = [
    (StateWanted(7, (("n3", 5),)), [7, [["n3", 5]]]),
    (StateDigest(7, 2, DIGEST), [7, 2, DIGEST, {}]),
    (RequestVote(4, EntryId(3, 8), pre=True), [4, [3, 8], True, False]),
    (VoteReply(4, granted=True), [4, True, False]),
]


@pytest.mark.parametrize(("message", "fields"), RELEASED, ids=["wanted", "digest", "request", "vote"])
def test_message_is_understood_in_both_directions(message, fields):
    packet = wire.encode_message(1, message)
    kind, group, body = packet[4], packet[5:9], packet[9:]

    assert msgspec.msgpack.decode(body)[: len(fields)] == fields
    assert wire.decode_message(kind, group + msgspec.msgpack.encode(fields)) == (1, message)


@pytest.mark.parametrize(
    ("message", "packet"),
    [
        (RequestVote(4, EntryId(3, 8), floor=EntryId(3, 7)), "0f000000 01 01000000 95 04 920308 c2 c2 920307"),
        (VoteReply(4, granted=True, is_below_floor=True), "0a000000 02 01000000 94 04 c3 c2 c3"),
        (Floor(4, EntryId(3, 7), is_idle=True), "0b000000 3b 01000000 93 04 920307 c3"),
    ],
    ids=["request", "vote", "floor"],
)
def test_messages_about_the_floor_keep_their_bytes(message, packet):
    assert wire.encode_message(1, message) == bytes.fromhex(packet)
