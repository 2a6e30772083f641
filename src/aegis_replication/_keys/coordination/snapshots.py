"""The pieces that hold the tracked state in a snapshot: a head, the leases, then the history.

The indexes aren't written. They are rebuilt from the items, which follow these pieces.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain
from typing import Any, Final

import msgspec

from aegis_replication._keys.coordination.ancestry import Ancestry
from aegis_replication._keys.coordination.items import make_item
from aegis_replication._keys.coordination.state import TrackedState
from aegis_replication._keys.coordination.tables import HistoryRow, Tables, row_bytes
from aegis_replication.errors import ProtocolError
from aegis_replication.state_machine.coordination import KeyChange, Lease, Origin, Part
from aegis_replication.state_machine.store import Row

_PIECE_BYTES: Final = 128 * 1024
_LEASE_BYTES: Final = 128
"""The size of a piece, and what a lease counts for in it. Replicated state depends on both: never change them."""


class _Head(msgspec.Struct, frozen=True, array_like=True):
    """The scalars of the tracked state, and the numbers of leases and history rows that follow."""

    history_id: int
    floor: int
    rows_max: int
    bytes_max: int
    lease_clock_ms: int
    now_ms: int
    leases: int
    rows: int
    origins: tuple[Origin, ...] = ()  # from entry format 6 on
    parts: tuple[Part, ...] = ()  # this and the following from entry format 7 on
    allowance: tuple[int, int] = (0, 0)  # rows and bytes


class _ItemRow(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A key and the fields of its item, in the short or the long form."""

    key: bytes
    value: bytes
    version: int
    created: int = 0
    writes: int = 1
    lease: int = 0
    expires_ms: int = 0


_encode = msgspec.msgpack.Encoder().encode
_HEAD_DECODER: Final = msgspec.msgpack.Decoder(_Head)
_LEASES_DECODER: Final = msgspec.msgpack.Decoder(list[Lease])
_CHANGES_DECODER: Final = msgspec.msgpack.Decoder(list[KeyChange])
_RawItem = tuple[Any, ...] | None
_ROWS_DECODER: Final[Any] = msgspec.msgpack.Decoder(list[tuple[int, int, bytes, _RawItem, _RawItem, int]])
_ITEMS_DECODER: Final = msgspec.msgpack.Decoder(list[_ItemRow])


def freeze_tracked(
    state: TrackedState, now_ms: int, only: tuple[list[HistoryRow], tuple[int, int]] | None = None
) -> Iterator[bytes]:
    """Return the pieces of the state as of this call.

    For a shard that is split off, `only` replaces the rows of the history and its allowance.
    """
    history, leases = state.history, state.leases
    rows, allowance = only or (history.rows.snapshot(), (history.allowance_rows, history.allowance_bytes))
    count, limits = len(only[0]) if only else history.count, (history.rows_max, history.bytes_max)
    head = (history.id, history.floor, *limits, leases.clock_ms, now_ms, len(leases), count)
    # Unused fields are omitted: the bytes must equal those of earlier releases, which compare their states with ours.
    origins, parts = history.ancestry.origins, history.ancestry.parts
    first = _encode((*head, origins, parts, allowance) if parts else (*head, origins) if origins else head)
    return chain(
        [first], _encode_pieces(leases.snapshot(), lambda lease: _LEASE_BYTES), _encode_pieces(rows, row_bytes)
    )


def restore_tracked(stream: Iterator[bytes], tables: Tables) -> Generator[None, None, tuple[TrackedState, int]]:
    """Read the pieces of `freeze_tracked` into empty tables, one a step. Return the state and its `now_ms`."""
    head = _HEAD_DECODER.decode(next(stream, b""))
    state = TrackedState(tables, head.history_id, head.floor, head.rows_max, head.bytes_max)
    state.leases.clock_ms = head.lease_clock_ms
    state.history.ancestry = Ancestry(head.origins, head.parts)
    state.history.allowance_rows, state.history.allowance_bytes = head.allowance
    while len(state.leases) < head.leases:
        for lease in _LEASES_DECODER.decode(next(stream, b"")):
            state.leases.put(lease)
        yield
    last = (head.floor + 1, -1)
    while state.history.count < head.rows:
        _CHANGES_DECODER.decode(piece := next(stream, b""))  # only validates: converting its structs is slower
        for row in _ROWS_DECODER.decode(piece):
            at = row[:2]
            if at < last or (at == last and not head.parts):  # only a merge leaves ties
                raise ProtocolError(f"not a key-value snapshot: its history is out of order at {row[0]}")
            last = at
            state.history.append(row)
        yield
    if (len(state.leases), state.history.count) != (head.leases, head.rows):
        raise ProtocolError(f"a key-value snapshot has more than its {head.leases} leases and {head.rows} changes")
    return state, head.now_ms


def restore_items(state: TrackedState, piece: bytes) -> list[Row]:
    """Decode a piece of items, and add them to the indexes of `state`."""
    rows: list[Any] = []
    for row in _ITEMS_DECODER.decode(piece):
        item = make_item(row.value, row.version, row.created, row.writes, row.lease, row.expires_ms)
        if row.lease or row.expires_ms:
            state.reindex(row.key, None, item)
        rows.append((row.key, *item))
    return rows


def _encode_pieces(rows: Iterable[Any], size_of: Callable[[Any], int]) -> Iterator[bytes]:
    """Yield encoded lists of rows. Each list ends with the row that brings its size to _PIECE_BYTES."""
    piece, size = [], 0
    for row in rows:
        piece.append(row)
        size += size_of(row)
        if size >= _PIECE_BYTES:
            yield _encode(piece)
            piece, size = [], 0
    if piece:
        yield _encode(piece)
