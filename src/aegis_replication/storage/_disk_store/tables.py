"""Tables in the engine: the layout of their keys, and reading rows through several of them.

A table is a random 64-bit prefix. Under it are a header, an undo record for each recent batch, the rows, and the
entries of their indexes.
"""

from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from operator import itemgetter
from typing import Final, TypeAlias

import msgspec

from aegis_replication.errors import CorruptRecord
from aegis_replication.shard.map import token_of
from aegis_replication.state_machine.references import Layers, Reference
from aegis_replication.state_machine.store import ROW_OVERHEAD_BYTES, Row, Stored, in_pieces
from aegis_replication.storage._disk_store.row_database import AFTER_ALL_KEYS, RowDatabase, Write

ABSENT: Final = b""
"""The encoded item of a deleted key. As a row, it hides that key in the layers below its table."""

EncodedRow: TypeAlias = tuple[bytes, bytes]
"""A key and its encoded item."""

_ID_BYTES: Final = 8
_UNDO, _ROWS, _AFTER_ROWS, _END = b"\1", b"\2", b"\3", b"\xff"

encode = msgspec.msgpack.Encoder().encode
decode_item = msgspec.msgpack.Decoder(tuple).decode
_decode_undo = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode


class Header(msgspec.Struct, frozen=True, array_like=True):
    """The position of a table. It is written atomically with each batch."""

    batches: int = 0  # how many were written
    first_undo: int = 0  # the first batch that can still be undone
    is_frozen: bool = False  # the table has become a layer, so its rows must not change


def header_key(table: int) -> bytes:
    """Return the key of a table's header, which is also the prefix of its other keys."""
    return table.to_bytes(_ID_BYTES, "big")


def undo_key(table: int, batch: int) -> bytes:
    """Return the key of the record with the items that a batch has replaced."""
    return header_key(table) + _UNDO + batch.to_bytes(8, "big")


def row_prefix(table: int) -> bytes:
    """Return the bytes that precede the key of each row."""
    return header_key(table) + _ROWS


def key_range(table: int) -> tuple[bytes, bytes]:
    """Return the range of all keys of a table."""
    return header_key(table), header_key(table) + _END


def row_writes(table: int, rows: Iterable[EncodedRow], *, has_layers: bool) -> list[Write]:
    """Return the writes that store `rows`. A deleted key needs a row only if the table lies on layers."""
    prefix, absent = row_prefix(table), ABSENT if has_layers else None
    return [(prefix + key, item or absent) for key, item in rows]


def read_headers(engine: RowDatabase) -> dict[int, Header]:
    """Return the header of each table in the engine."""
    headers, start = {}, b""
    while found := next(engine.scan(start, AFTER_ALL_KEYS), None):
        table = int.from_bytes(found[0][:_ID_BYTES], "big")
        if found[0] == header_key(table):
            headers[table] = msgspec.msgpack.decode(found[1], type=Header)
        start = key_range(table)[1]
    return headers


def undo_records(
    engine: RowDatabase, headers: Mapping[int, Header], reference: Reference
) -> Iterator[tuple[int, dict[bytes, bytes]]]:
    """Yield the number and the replaced items of each batch after `reference`, the last one first.

    Raises CorruptRecord if the engine can't return to that state.
    """
    header = headers.get(reference.table, Header())
    lost = engine.damage or CorruptRecord(engine.path, 0, "the rows that a checkpoint refers to", "none, or others")
    if not (headers.keys() >= set(reference.tables) and header.first_undo <= reference.batches <= header.batches):
        raise lost
    for batch in reversed(range(reference.batches, header.batches)):
        record = engine.get(undo_key(reference.table, batch))
        if record is None:
            raise lost
        yield batch, _decode_undo(record)


def owns_key(layers: Layers, key: bytes) -> bool:
    """Return whether the token of `key` is in the range that a store sees of its layers."""
    token = token_of("hash", key) if layers.is_hashed else key
    return layers.low <= token and (layers.high is None or token < layers.high)


def scan(
    engine: RowDatabase,
    changes: Mapping[bytes, bytes],
    table: int,
    layers: Layers,
    start: bytes = b"",
    end: bytes | None = None,
    *,
    reverse: bool = False,
    fill_cache: bool = True,
    is_paced: bool = False,
) -> Iterator[EncodedRow]:
    """Iterate over a range as of this call, including ABSENT rows. `changes` hide `table`, and that hides `layers`.

    With `is_paced`, the keys of other shards appear as ABSENT rows, so that each row takes bounded time.
    """
    sources: list[Iterator[EncodedRow]] = []
    if changed := [row for row in changes.items() if start <= row[0] and (end is None or row[0] < end)]:
        sources.append(iter(sorted(changed, reverse=reverse)))
    if table:
        sources.append(_scan_table(engine, table, start, end, reverse, fill_cache))
    if not layers.is_hashed:
        start, end = max(start, layers.low), min_range_end(end, layers.high)
    for layer in layers.tables:
        rows = _scan_table(engine, layer, start, end, reverse, fill_cache)
        if layers.is_hashed and is_paced:
            rows = (row if owns_key(layers, row[0]) else (row[0], ABSENT) for row in rows)
        elif layers.is_hashed:
            rows = (row for row in rows if owns_key(layers, row[0]))
        sources.append(rows)
    return sources[0] if len(sources) == 1 else _first_row_per_key(merge(*sources, key=itemgetter(0), reverse=reverse))


def layers_from(engine: RowDatabase, layers: Layers, at: bytes) -> Layers:
    """Return the part of range `layers` from the key `at` on, without the older tables that have no row there.

    Otherwise a shard that takes all new keys would gain a layer with each split, and each write would search them all.
    """
    low, newest, older = max(layers.low, at), layers.tables[:1], layers.tables[1:]
    used = [table for table in older if any(_scan_table(engine, table, low, layers.high, False, False))]
    return msgspec.structs.replace(layers, tables=(*newest, *used), low=low)


def present_rows(rows: Iterable[EncodedRow]) -> Iterator[EncodedRow]:
    """Iterate over the rows that aren't ABSENT."""
    return filter(itemgetter(1), rows)


def min_range_end(one: bytes | None, other: bytes | None) -> bytes | None:
    """Return the lower of two ends of ranges, where None means unbounded."""
    return other if one is None else one if other is None else min(one, other)


def _scan_table(
    engine: RowDatabase, table: int, start: bytes, end: bytes | None, reverse: bool, fill_cache: bool
) -> Iterator[EncodedRow]:
    """Iterate over a range of one table as of this call, including ABSENT rows."""
    rows = engine.scan(*_row_range(table, start, end), reverse=reverse, fill_cache=fill_cache)
    after_prefix = slice(len(row_prefix(table)), None)
    return ((key[after_prefix], item) for key, item in rows)


def _row_range(table: int, start: bytes, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the range of the engine's keys that holds a range of a table's rows."""
    prefix = row_prefix(table)
    return prefix + start, header_key(table) + _AFTER_ROWS if end is None else prefix + end


def _first_row_per_key(rows: Iterable[EncodedRow]) -> Iterator[EncodedRow]:
    """Yield the first of each run of rows with equal keys."""
    previous = None
    for row in rows:
        if row[0] != previous:
            previous = row[0]
            yield row


def row_bytes(key: bytes, item: Stored) -> int:
    """Return the size of a row, as pieces count it."""
    return len(key) + len(item[0]) + ROW_OVERHEAD_BYTES


def size_of(rows: list[Row]) -> int:
    """Return the size of rows, as pieces count it."""
    return sum([len(row[0]) + len(row[1]) for row in rows]) + ROW_OVERHEAD_BYTES * len(rows)


class RowTally:
    """The running totals of the rows in the token range of `tokens`."""

    def __init__(self, tokens: Layers) -> None:
        self._token_range, self.keys, self.size_bytes = tokens, 0, 0

    def add(self, rows: Iterable[EncodedRow], sign: int = 1) -> None:
        """Add rows to the totals, or subtract them if `sign` is -1. ABSENT rows and other tokens are ignored."""
        sizes = [row_bytes(key, decode_item(item)) for key, item in rows if item and owns_key(self._token_range, key)]
        self.keys += sign * len(sizes)
        self.size_bytes += sign * sum(sizes)


def decode_pieces(rows: Iterable[EncodedRow], piece_bytes: int) -> Iterator[list[Row]]:
    """Iterate over decoded rows in pieces, as `OrderedStore.snapshot` specifies."""
    return in_pieces(((key, decode_item(encoded)) for key, encoded in rows), piece_bytes)


def referenced_rows(engine: RowDatabase, headers: Mapping[int, Header], reference: Reference) -> Iterator[list[Row]]:
    """Return the pieces that `reference` stands for, without changing the engine. Some may be empty."""
    undone: dict[bytes, bytes] = {}
    for _, replaced in undo_records(engine, headers, reference):
        undone.update(replaced)
    rows = present_rows(scan(engine, undone, reference.table, reference.layers, fill_cache=False))
    pieces = decode_pieces(rows, reference.piece_bytes)
    if reference.at and reference.layers.is_hashed:
        return ([row for row in piece if token_of("hash", row[0]) >= reference.at] for piece in pieces)
    return pieces


def piece_sizes(engine: RowDatabase, headers: Mapping[int, Header], reference: Reference) -> Iterator[tuple[int, int]]:
    """Yield the number of rows and the size of each piece of `referenced_rows`.

    Writes wait for this during a split without totals. So a key range of a single layer builds no rows.
    """
    layers = reference.layers
    if layers.is_hashed or reference.table or len(layers.tables) != 1:
        yield from ((len(rows), size_of(rows)) for rows in referenced_rows(engine, headers, reference))
        return
    count = size = 0
    overhead, piece_bytes = ROW_OVERHEAD_BYTES - len(row_prefix(0)), reference.piece_bytes
    for key, encoded in engine.scan(*_row_range(layers.tables[0], layers.low, layers.high), fill_cache=False):
        if encoded:
            count += 1
            size += len(key) + len(decode_item(encoded)[0]) + overhead
            if size >= piece_bytes:
                yield count, size
                count = size = 0
    if count:
        yield count, size
