"""A hard state with a floor keeps its encoding, whose beginning is the record of earlier releases."""

import msgspec

from aegis_replication.log import EntryId, HardState
from aegis_replication.storage.records import HardStateBody, RecordType, decode_body, encode_body

STATE = HardState(7, "n1", 9, floor=EntryId(6, 300))
BODY = bytes.fromhex("96 02 07 a26e31 09 c0 9206cd012c")


def test_stored_floor_is_read_and_written_with_the_same_bytes():
    assert decode_body(RecordType.HARD_STATE, BODY).state == STATE
    assert encode_body(HardStateBody.of(2, STATE)) == BODY


def test_record_of_earlier_releases_ignores_the_floor():
    assert msgspec.msgpack.decode(BODY, type=HardStateBody).state == HardState(7, "n1", 9)
