"""The rows of a memory store, divided for a split while writes continue, so that the split itself reads few of them."""

from bisect import bisect_right, insort
from collections.abc import Iterator
from typing import Final, TypeAlias

import msgspec

from aegis_replication.state_machine.store import ROW_OVERHEAD_BYTES, Cut, OrderedStore, Stored, in_pieces

_RUN_BYTES: Final = 4096
_STEP_BYTES: Final = 128 * 1024

_encode: Final = msgspec.msgpack.Encoder().encode

_Run: TypeAlias = tuple[int, int, bytes]
"""Adjacent rows: the size that they count for in a piece, how many of them move, and those rows encoded."""


class LoadedPiece(bytes):
    """The first piece of the rows of a split. It carries them all in a store, which one machine may take over."""

    rows: tuple[OrderedStore, dict[bytes, Stored]] | None = None  # as `DividedRows.moved` and `expiring`


class DividedRows:
    """Fills the empty stores `kept` and `moved` from `source`, which must call `keep` before it changes a key."""

    def __init__(self, source: OrderedStore, cut: Cut, kept: OrderedStore, moved: OrderedStore) -> None:
        self._source, self.cut, self.kept, self.moved = source, cut, kept, moved
        self.expiring: dict[bytes, Stored] = {}  # the items of `moved` that have a lease or a ttl
        # The first key of each run. Invariant: all is current, except for the keys of the runs in `_stale`.
        self._starts, self._stale = [b""], {b"": None}
        self._runs: dict[bytes, _Run] = {}
        self._last_key = next(source.keys(reverse=True), b"")
        self.is_complete = False  # whether the keys that existed at the beginning have been read

    def keep(self, key: bytes, *, is_leaving: bool = False) -> None:
        """Note that `key` is about to be written, or deleted if `is_leaving`."""
        self._stale[self._starts[bisect_right(self._starts, key) - 1]] = None
        if is_leaving:
            (self.moved if self.cut.moves(key) else self.kept).delete(key)
            self.expiring.pop(key, None)

    def advance(self) -> bool:
        """Read some new rows and some that have changed. Return whether more are left."""
        left = _STEP_BYTES
        while left > 0 and not self.is_complete:
            left -= self._refresh(last := self._starts[-1])
            self.is_complete = last == self._starts[-1] or self._starts[-1] > self._last_key
        while left > -_STEP_BYTES and self._stale:
            left -= self._refresh(next(iter(self._stale)))
        return bool(self._stale)

    def _items_of(self, start: bytes) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the current keys and items of the run that begins at `start`."""
        after = bisect_right(self._starts, start)
        return self._source.items(start, self._starts[after] if after < len(self._starts) else None)

    def _refresh(self, start: bytes) -> int:
        """Read one run, and return the work in bytes. What exceeds the size of a run becomes a new, stale one."""
        items = self._items_of(start)
        rows = next(in_pieces(items, _RUN_BYTES), [])
        self._stale.pop(start, None)
        if following := next(items, None):
            insort(self._starts, following[0])
            self._stale[following[0]] = None
        moving, get = [], self._source.get
        for row in rows:
            key = row[0]
            item = get(key) or row[1:]  # the source's own tuple, which saves memory
            if not self.cut.moves(key):
                self.kept.put(key, item)
                continue
            self.moved.put(key, item)
            moving.append(row)
            if any(item[4:]):
                self.expiring[key] = item
            elif self.expiring:
                self.expiring.pop(key, None)
        counted = rows if self.cut.is_hashed else moving
        size_bytes = sum([len(row[0]) + len(row[1]) + ROW_OVERHEAD_BYTES for row in counted])
        self._runs[start] = size_bytes, len(moving), _encode(moving)[len(_array_header(len(moving))) :]
        return max(size_bytes, _RUN_BYTES)

    def pieces(self, piece_bytes: int) -> Iterator[bytes]:
        """Yield the pieces of `OrderedStore.split_off`, and b"" for one without moving rows. No run may be stale."""
        parts: list[bytes] = []
        size_bytes = count = 0
        for start in self._starts:
            whole = self._runs[start]
            for size, moving, encoded in (whole,) if size_bytes + whole[0] < piece_bytes else self._single_rows(start):
                parts.append(encoded)
                size_bytes, count = size_bytes + size, count + moving
                if size_bytes >= piece_bytes:
                    yield b"".join([_array_header(count), *parts]) if count else b""
                    parts, size_bytes, count = [], 0, 0
        if count:
            yield b"".join([_array_header(count), *parts])

    def _single_rows(self, start: bytes) -> Iterator[_Run]:
        """Yield each row of a run as a run of its own."""
        for key, item in self._items_of(start):
            size_bytes = len(key) + len(item[0]) + ROW_OVERHEAD_BYTES
            if self.cut.moves(key):
                yield size_bytes, 1, _encode((key, *item))
            elif self.cut.is_hashed:
                yield size_bytes, 0, b""


def _array_header(length: int) -> bytes:
    """Return the bytes with which MessagePack begins an array."""
    return _encode([None] * length)[: -length or None]
