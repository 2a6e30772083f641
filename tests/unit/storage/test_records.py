"""Tests of the record format: a record is valid only if it is unchanged and at its original position."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from aegis_replication.errors import AegisError, IncompatibleVersion
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.records import (
    HEADER_BYTES,
    BaseBody,
    FirstBody,
    HardStateBody,
    RecordType,
    body_fault,
    checksum_seed,
    decode_body,
    encode_body,
    join_record,
    later_headers,
    pack_header,
    position_of,
    read_header,
    record_bytes,
    show_position,
)
from aegis_replication.storage.recovery import Chain
from aegis_replication.storage.segments import read_segment_header
from tests.support.storage_lab import Lab

SEED = checksum_seed(0x1234)
FRAME = Lab.entry(5, 3, size=61).frame


def segment_with(body: bytes = FRAME, *, at: int = 4096, type_: int = RecordType.FRAME, behind: int = 200) -> bytes:
    body_checksum = int.from_bytes(body[40:44], "little")
    header, _ = pack_header(SEED, position_of(9, at), type_, 0, position_of(8, 16), 77, body, body_checksum)
    return bytes(at) + join_record(header, body) + bytes(behind)


def test_record_header_round_trips() -> None:
    data = segment_with()

    header = read_header(SEED, 9, data, 4096)

    assert header is not None
    assert (header.segment, header.offset, header.type, header.previous) == (9, 4096, RecordType.FRAME, 77)
    assert show_position(header.flushed_before) == "8:16"
    assert header.end == 4096 + record_bytes(len(FRAME))
    assert body_fault(header, data) is None


@given(st.integers(0, record_bytes(len(FRAME)) * 8 - 1))
def test_any_flipped_bit_in_record_is_detected(bit: int) -> None:
    data = bytearray(segment_with())
    data[4096 + bit // 8] ^= 1 << bit % 8

    header = read_header(SEED, 9, bytes(data), 4096)

    assert header is None or body_fault(header, bytes(data)) is not None


def test_header_stays_readable_when_payload_is_corrupt() -> None:
    data = bytearray(segment_with())
    data[4096 + HEADER_BYTES + 44] ^= 1

    header = read_header(SEED, 9, bytes(data), 4096)

    assert header is not None
    assert body_fault(header, bytes(data)) is not None


@given(st.binary(max_size=400))
def test_random_bytes_are_not_parsed_as_record(noise: bytes) -> None:
    data = bytes(16) + noise

    assert read_header(SEED, 9, data, 16) is None
    assert later_headers(SEED, 9, data, 0) == []


@given(st.integers(0, 8), st.integers(0, 300), st.binary(max_size=64))
def test_header_search_ignores_stale_and_foreign_records(count: int, gap: int, noise: bytes) -> None:
    parts, places, at = [noise.ljust(-(-len(noise) // 16) * 16, b"\0")], [], 0
    at = len(parts[0])
    for _ in range(count):
        header, _ = pack_header(SEED, position_of(9, at), RecordType.MARK, 0, 0, 0, b"", 0)
        places.append(at)
        record = join_record(header, b"") + bytes(gap // 16 * 16)
        parts.append(record)
        at += len(record)
    stale, _ = pack_header(SEED, position_of(8, at), RecordType.MARK, 0, 0, 0, b"", 0)
    strange, _ = pack_header(checksum_seed(1), position_of(9, at + 48), RecordType.MARK, 0, 0, 0, b"", 0)

    found = later_headers(SEED, 9, b"".join([*parts, stale, bytes(8), strange]), 0)

    assert [header.offset for header in found] == places


@pytest.mark.parametrize(
    "body",
    [
        HardStateBody(3, 7, "n1"),
        HardStateBody(4_294_967_295, 2**63, None),
        HardStateBody(1, 7, "n1", 2**64 - 1),
        BaseBody(1, 4, 9, True, SnapshotMeta(4, 9, 1, b"c", 2)),
        BaseBody(1, 0, 0, False, None),
        FirstBody(17),
    ],
)
def test_record_bodies_round_trip(body: HardStateBody | BaseBody | FirstBody) -> None:
    types = {HardStateBody: RecordType.HARD_STATE, BaseBody: RecordType.BASE, FirstBody: RecordType.FIRST}

    decoded = decode_body(types[type(body)], encode_body(body))

    assert isinstance(decoded, type(body))  # that of a hard state also has a floor
    assert [getattr(decoded, name) for name in body.__struct_fields__] == [*msgspec.structs.astuple(body)]


@given(st.integers(0, 255), st.binary(max_size=120))
def test_decoding_garbage_raises_only_aegis_errors(type_: int, body: bytes) -> None:
    try:
        decode_body(type_, body)
    except AegisError:
        pass


def test_unknown_record_type_raises_incompatible_version() -> None:
    with pytest.raises(IncompatibleVersion, match="a record of type 8: this release supports 1 to 7"):
        decode_body(8, b"")


@given(st.binary(max_size=600))
def test_garbage_segment_header_raises_only_aegis_errors(data: bytes) -> None:
    with pytest.raises(AegisError):
        read_segment_header("path", data)


@pytest.mark.long
@given(st.data())
def test_reading_corrupt_segment_terminates_with_whole_records(data: st.DataObject) -> None:
    """Reading any bytes as a segment ends without an error, and returns whole records only."""
    content = bytearray(segment_with(behind=3000))
    for _ in range(data.draw(st.integers(0, 5))):
        at = data.draw(st.integers(4096, len(content) - 1))
        content[at : at + 8] = data.draw(st.binary(min_size=8, max_size=8))
    chain = Chain([9], lambda _: bytes(content), SEED, str)

    records = list(chain)

    assert len(records) <= 1
    assert chain.end == (records[0].position + records[0].size if records else position_of(9, 4096))
