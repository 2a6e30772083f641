"""The rows of a memory store, divided for a split while writes continue, so that the split itself reads few of them."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import accumulate, chain, islice
from typing import Final, TypeAlias

import msgspec

from aegis_replication.state_machine.store import ROW_OVERHEAD_BYTES, Cut, OrderedStore, Stored, in_pieces

_RUN_BYTES: Final = 16 * 1024
_RUN_ROWS: Final = 32
"""The limits of a run when it is read. Writes may double it before it is read again."""

_STEP_BYTES: Final = 32 * 1024
"""How much one step reads for the first time. A write needs several turns, and waits for one step in each."""

_CHANGED_STEP_BYTES: Final = 256 * 1024
"""How much one step reads again at most. It is more, because the steps must keep up with the writes."""

_RUN_WORK_MIN: Final = 4096
_CHANGE_WORK_MIN: Final = 1024
"""The bytes that reading a run of small rows counts as, and changing one such row."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_rows: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

_Run: TypeAlias = tuple[int, int, bytes, tuple[int, ...]]
"""Adjacent rows: the size that they count for in a piece, how many of them move, those rows encoded, and the size of
each row that counts, which is negative if the row stays."""


class LoadedPiece(bytes):
    """The first piece of the rows of a split. It carries them all in a store, which one machine may take over."""

    rows: tuple[OrderedStore, dict[bytes, Stored]] | None = None  # as `DividedRows.moved` and `expiring`


class DividedRows:
    """Fills the empty stores `kept` and `moved` from `source`, which must call `keep` before it changes a key."""

    def __init__(self, source: OrderedStore, cut: Cut, kept: OrderedStore, moved: OrderedStore) -> None:
        self._source, self.cut, self.kept, self.moved = source, cut, kept, moved
        self.expiring: dict[bytes, Stored] = {}  # the items of `moved` that have a lease or a ttl
        # The first key of each run. Invariant: all is current, except for `_changed` and the runs in `_stale`.
        self._starts, self._stale = [b""], {b"": None}
        self._changed: dict[bytes, None] = {}
        self._runs: dict[bytes, _Run] = {}
        self._run_keys: dict[bytes, list[bytes]] = {}  # of the rows that count
        self._last_key = next(source.keys(reverse=True), b"")
        self.is_complete = False  # whether the keys that existed at the beginning have been read

    def keep(self, key: bytes, *, is_leaving: bool = False) -> None:
        """Note that `key` is about to be written, or deleted if `is_leaving`."""
        if self._starts[bisect_right(self._starts, key) - 1] not in self._stale:
            self._changed[key] = None
        if is_leaving:
            (self.moved if self.cut.moves(key) else self.kept).delete(key)
            self.expiring.pop(key, None)

    def advance(self) -> bool:
        """Read some new rows and some that have changed. Return whether more are left."""
        left = _STEP_BYTES
        while left > 0 and not self.is_complete:
            left -= self._refresh(last := self._starts[-1])
            self.is_complete = last == self._starts[-1] or self._starts[-1] > self._last_key
        left = _CHANGED_STEP_BYTES
        while left > 0 and self._changed:
            left -= self._update(self._changed.popitem()[0])
        while left > 0 and len(self._stale) > (0 if self.is_complete else 1):  # the unread rest is one stale run
            left -= self._refresh(next(iter(self._stale)))
        return bool(self._stale or self._changed)

    def _refresh(self, start: bytes) -> int:
        """Read one run, and return the work in bytes. What exceeds the size of a run becomes a new, stale one."""
        after = bisect_right(self._starts, start)
        items = self._source.items(start, self._starts[after] if after < len(self._starts) else None)
        rows = next(in_pieces(islice(items, _RUN_ROWS), _RUN_BYTES), [])
        self._stale.pop(start, None)
        if following := next(items, None):
            insort(self._starts, following[0])
            self._stale[following[0]] = None
        moving, keys, sizes, get = [], [], [], self._source.get
        for row in rows:
            if size := self._place(row[0], get(row[0]) or row[1:]):  # the source's own tuple, which saves memory
                keys.append(row[0])
                sizes.append(size)
            if size > 0:
                moving.append(row)
        size_bytes, encoded = sum(map(abs, sizes)), _encode(moving)[len(_array_header(len(moving))) :]
        self._runs[start], self._run_keys[start] = (size_bytes, len(moving), encoded, tuple(sizes)), keys
        return max(sum([len(row[0]) + len(row[1]) for row in rows]), _RUN_WORK_MIN)

    def _place(self, key: bytes, item: Stored) -> int:
        """Put an item into its half. Return its size as a run has it, or 0 if it doesn't count."""
        size = len(key) + len(item[0]) + ROW_OVERHEAD_BYTES
        if not self.cut.moves(key):
            self.kept.put(key, item)
            return -size if self.cut.is_hashed else 0
        self.moved.put(key, item)
        if any(item[4:]):
            self.expiring[key] = item
        elif self.expiring:
            self.expiring.pop(key, None)
        return size

    def _update(self, key: bytes) -> int:
        """Bring one key up to date, and return the work in bytes.

        Reading its whole run again would make each write of a small row to a random key cost as much as dozens.
        """
        start = self._starts[bisect_right(self._starts, key) - 1]
        if start in self._stale:
            return _CHANGE_WORK_MIN
        (size_bytes, count, encoded, sizes), keys = self._runs[start], self._run_keys[start]
        size = 0 if (item := self._source.get(key)) is None else self._place(key, item)
        at = bisect_left(keys, key)
        old_size = sizes[at] if at < len(keys) and keys[at] == key else 0
        if size > 0 or old_size > 0:
            rows: list[msgspec.Raw | bytes] = [*_decode_rows(_array_header(count) + encoded)]
            before = len([each for each in sizes[:at] if each > 0])
            rows[before : before + bool(old_size)] = [_encode((key, *item))] if item else []
            count, encoded = len(rows), b"".join(rows)
        end = at + bool(old_size)
        keys[at:end] = [key] if size else []
        sizes = (*sizes[:at], size, *sizes[end:]) if size else (*sizes[:at], *sizes[end:])
        size_bytes += abs(size) - abs(old_size)
        self._runs[start] = size_bytes, count, encoded, sizes
        if len(keys) > 2 * _RUN_ROWS or (size_bytes > 2 * _RUN_BYTES and len(keys) > 1):
            self._stale[start] = None
        return max(abs(size), _CHANGE_WORK_MIN)

    def pieces(self, piece_bytes: int) -> Iterable[bytes]:
        """Return the pieces of `OrderedStore.split_off`, which later writes don't change. Nothing may be stale."""
        runs = [run for run in map(self._runs.__getitem__, self._starts) if run[0]]
        if not (first := LoadedPiece(next(_join(runs, piece_bytes), b""))):
            return ()
        first.rows = self.moved, self.expiring
        return _Pieces(first, runs, piece_bytes)


class _Pieces:
    """Pieces that are joined each time they are read. Allocating memory for all of them would prolong the split."""

    def __init__(self, first: LoadedPiece, runs: list[_Run], piece_bytes: int) -> None:
        self._first, self._runs, self._piece_bytes = first, runs, piece_bytes

    def __iter__(self) -> Iterator[bytes]:
        return chain([self._first], islice(_join(self._runs, self._piece_bytes), 1, None))


def _join(runs: list[_Run], piece_bytes: int) -> Iterator[bytes]:
    """Yield the moving rows of `runs` in pieces. Each piece ends with the row that brings its size to `piece_bytes`."""
    parts: list[bytes] = []
    left, count = piece_bytes, 0
    for run in runs:
        while run[0] >= left:
            moving, encoded, run = _take_rows(run, left)
            if count + moving:
                yield b"".join([_array_header(count + moving), *parts, encoded])
            parts, left, count = [], piece_bytes, 0
        parts.append(run[2])
        left, count = left - run[0], count + run[1]
    if count:
        yield b"".join([_array_header(count), *parts])


def _take_rows(run: _Run, size_bytes: int) -> tuple[int, bytes, _Run]:
    """Return the number and encoding of the moving rows that begin in a run's first `size_bytes`, and the rest."""
    total, count, encoded, sizes = run
    ends = list(accumulate(map(abs, sizes)))
    taken = bisect_left(ends, size_bytes) + 1
    moving = sum([size > 0 for size in sizes[:taken]])
    offset = sum(map(len, _decode_rows(_array_header(count) + encoded)[:moving]))
    return moving, encoded[:offset], (total - ends[taken - 1], count - moving, encoded[offset:], sizes[taken:])


def _array_header(length: int) -> bytes:
    """Return the bytes with which MessagePack begins an array of fewer than 65,536 elements, which any piece has."""
    return bytes([0x90 + length]) if length < 16 else b"\xdc" + length.to_bytes(2)
