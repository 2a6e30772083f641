"""Reconstruction of a damaged record from its checksums and its neighbours.

A record's own checksum is stored twice on the disk: in itself, and in the record that follows. So a header can be
guessed from what must stand in it, and a guess counts only if it has the checksum that the next record names.

Payloads, which no header covers, are never guessed. Of thousands of guesses one may have the right checksum by chance,
and nothing else on this disk could show that it is wrong. The other members have the payloads.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from aegis_replication.log import FRAME_HEADER_BYTES, frame_checksum, read_frame_header
from aegis_replication.storage.files import Files, opened
from aegis_replication.storage.records import (
    COVERED_BYTES,
    FIELDS,
    FIELDS_BYTES,
    HEADER_BYTES,
    MAGIC,
    Header,
    Position,
    RecordType,
    body_fault,
    join_record,
    offset_of,
    record_bytes,
    segment_of,
)

_LENGTH_FIELD_OFFSETS: Final = range(24, 28)  # where the fields say how long the body is


class Damage(NamedTuple):
    """A damaged record of which enough is known to continue recovery."""

    path: str
    offset: int
    expected: str  # with `found`: what is wrong, for display
    found: str
    is_whole: bool  # all of the record is known; otherwise it is an entry of which only the head is known
    data: bytes | None  # the bytes to write at `offset`; None if they are there already or aren't known for certain


class RepairedRecord(NamedTuple):
    """A reconstructed record."""

    header: Header
    data: bytes  # header, body and padding
    is_whole: bool  # the body is right, too
    is_sure: bool = True  # False: the guess tells which entry it is, and must not be written to the disk


def write_repaired(files: Files, damage: Sequence[Damage]) -> list[str]:
    """Durably rewrite the reconstructed records in place. Return a message for each damaged record."""
    notes = []
    for each in damage:
        if each.data is not None:
            with opened(files, each.path, "write") as handle:
                files.pwritev(handle, (each.data,), each.offset)
                files.sync(handle)
            notes.append(f"{each.path}: repaired at byte {each.offset}: expected {each.expected}, found {each.found}")
    return notes


def repair_padding(header: Header, raw: bytes) -> RepairedRecord:
    """Return a record whose header is right. It is whole if only the zeros after its body were wrong."""
    body = raw[HEADER_BYTES : HEADER_BYTES + header.body_bytes]
    is_whole = _body_matches_header(header, body)
    return RepairedRecord(header, join_record(raw[:HEADER_BYTES], body) if is_whole else raw, is_whole)


def repair_header(
    seed: int, position: Position, raw: bytes, previous: int | None, flushed: Position, after: Header
) -> RepairedRecord | None:
    """Return a record whose header is wrong, or the part of an entry that the header covers. None if it can't be known.

    `raw` are the bytes from its place to the record `after` it. `previous` and `flushed` are the checksum and the
    *flushed before* of the record before it.
    """
    fields = bytearray(raw[:FIELDS_BYTES])
    body = bytearray(raw[HEADER_BYTES:])
    # Its place and the checksum of the record before it are known, whatever is stored there.
    _, _, _, type_, flags, _, flushed_before, body_bytes, named, body_checksum = FIELDS.unpack(fields)
    known = (MAGIC, segment_of(position), offset_of(position))
    named = named if previous is None else previous
    FIELDS.pack_into(fields, 0, *known, type_, flags, 0, flushed_before, body_bytes, named, body_checksum)
    guesses = [bytes(fields)]
    if len(body) >= FRAME_HEADER_BYTES:  # an entry holds its own length and checksum
        length = FRAME_HEADER_BYTES + read_frame_header(bytes(body)).payload_bytes
        of_frame = frame_checksum(bytes(body))
        if length <= len(body):
            guesses += [
                FIELDS.pack(*known, RecordType.FRAME, flags, 0, flushed_to, length, named, of_frame)
                for flags in (0, 1)
                for flushed_to in (flushed_before, flushed, after.flushed_before, position)
            ]
    for guess in guesses:
        header = _matching_header(seed, guess, body, len(raw), after.previous)
        if header is not None:
            is_whole = _body_matches_header(header, bytes(body[: header.body_bytes]))
            if is_whole or header.type == RecordType.FRAME:
                return _build_repaired_record(guess, header, body, is_whole=is_whole)
    # A single flipped bit is corrected. Two or three can't be mistaken for one, since fewer than five flipped bits
    # always change a checksum over so few bytes. Any other changed byte may fit by chance, so it only tells which entry
    # this is. If that is wrong, no other member has such an entry, and this one is never repaired.
    fitting: RepairedRecord | None = None
    for changed, rest, is_bit in _single_byte_corrections(seed, fields, body, after.previous):
        header = _matching_header(seed, changed, rest, len(raw), after.previous)
        if header is not None and _body_matches_header(header, bytes(rest[: header.body_bytes])):
            if is_bit:
                return _build_repaired_record(bytes(changed), header, rest, is_whole=True)
            if header.type == RecordType.FRAME:
                fitting = _build_repaired_record(bytes(changed), header, rest, is_whole=False)._replace(is_sure=False)
    return fitting


def _single_byte_corrections(
    seed: int, fields: bytearray, body: bytearray, checksum: int
) -> Iterator[tuple[bytearray, bytearray, bool]]:
    """Yield (fields, body, whether a single bit was flipped) for each change of one byte that leads to `checksum`.

    Changed are the fields, and the part of the body that their checksum covers.
    """
    length = min(len(body), COVERED_BYTES, FIELDS.unpack(fields)[7])
    covered = body[:length]
    for at in range(FIELDS_BYTES):
        original = fields[at]
        for value in range(256):
            fields[at] = value
            if at in _LENGTH_FIELD_OFFSETS or crc32(covered, crc32(fields, seed)) == checksum:
                yield fields, body, (original ^ value).bit_count() == 1
        fields[at] = original
    before = crc32(fields, seed)
    for at in range(length):
        original = covered[at]
        for value in range(256):
            covered[at] = value
            if crc32(covered, before) == checksum:
                yield fields, covered + body[length:], (original ^ value).bit_count() == 1
        covered[at] = original


def _matching_header(
    seed: int, fields: bytes | bytearray, body: bytearray, raw_bytes: int, checksum: int
) -> Header | None:
    """Return the header of these fields if it has `checksum` and its record takes `raw_bytes`; None otherwise."""
    _, segment, offset, type_, flags, _, flushed_before, body_bytes, previous, body_checksum = FIELDS.unpack(fields)
    if record_bytes(body_bytes) != raw_bytes:
        return None
    if crc32(body[: min(body_bytes, COVERED_BYTES)], crc32(fields, seed)) != checksum:
        return None
    return Header(segment, offset, type_, flags, flushed_before, body_bytes, previous, body_checksum, checksum)


def _build_repaired_record(fields: bytes, header: Header, body: bytearray, *, is_whole: bool) -> RepairedRecord:
    """Join a record from guessed fields and its body."""
    head = fields + header.checksum.to_bytes(4, "little")
    return RepairedRecord(header, join_record(head, bytes(body[: header.body_bytes])), is_whole)


def _body_matches_header(header: Header, body: bytes) -> bool:
    """Return whether `body` matches the header."""
    at_start = header._replace(offset=0)
    return body_fault(at_start, bytes(HEADER_BYTES) + body) is None
