"""The ordered store in memory: a map of items and a sorted index of their keys."""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice, tee
from typing import Final, cast

import msgspec

from aegis_replication._keys.store.divided_rows import DividedRows
from aegis_replication._keys.store.frozen_map import FrozenMaps
from aegis_replication._keys.store.large_dict import LargeDict
from aegis_replication._keys.store.sorted_keys import SortedKeys
from aegis_replication.errors import ProtocolError
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.references import Reference, RowTotals
from aegis_replication.state_machine.store import Cut, OnRemoved, OrderedStore, Row, Stored, in_pieces

_encode: Final = msgspec.msgpack.Encoder().encode


class MemoryStore:
    """An OrderedStore in memory. Overwriting a key changes only the map, not the index."""

    __slots__ = ("_frozen", "_items", "_keys", "divided", "get", "on_change", "size_bytes")

    counts_by_scanning = False

    def __init__(self) -> None:
        self.on_change: Callable[[bytes | None], None] | None = None  # as that of a PersistentStore
        self._replace_contents(LargeDict(), SortedKeys(), 0)

    def _replace_contents(self, items: LargeDict[Stored], keys: SortedKeys, size_bytes: int) -> None:
        """Replace the contents. Open snapshots keep the previous containers, which no longer change."""
        if self.on_change is not None:
            self.on_change(None)
        # Invariant: _keys holds exactly the keys of _items.
        self._items, self._keys = items, keys
        self.size_bytes = size_bytes  # of all keys and values
        # The open snapshots. They are told of each key before it changes.
        self._frozen = FrozenMaps()
        self.divided: DividedRows | None = None
        # Binding the map's method saves each read a call.
        self.get: Callable[[bytes], Stored | None] = items.get

    def __len__(self) -> int:
        return len(self._keys)

    def keys(self, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False) -> Iterator[bytes]:
        """Iterate over the keys of a range."""
        keys: Iterator[bytes] = self._keys.irange(start, end, (True, False), reverse)
        return keys

    def items(
        self, start: bytes = b"", end: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the keys and items of a range."""
        keys, lookups = tee(self.keys(start, end, reverse=reverse))
        return zip(keys, cast("Iterator[Stored]", map(self.get, lookups)), strict=True)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range, in logarithmic time."""
        first: int = self._keys.bisect_left(start)
        after: int = len(self._keys) if end is None else self._keys.bisect_left(end)
        return max(after - first, 0)

    def count_in_steps(self, start: bytes, end: bytes | None) -> Steps:
        """Return the number of keys in a range, without a pause."""
        yield from ()
        return self.count(start, end)

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Do nothing: all items are in memory."""

    def put(self, key: bytes, item: Stored) -> Stored | None:
        """Set the item of `key`. Return the previous item, or None."""
        if self.on_change is not None:
            self.on_change(key)
        if self._frozen.alive:
            self._frozen.keep(key)
        previous = self._items.put(key, item)
        if previous is None:
            self._keys.add(key)
            self.size_bytes += len(key) + len(item[0])
        else:
            self.size_bytes += len(item[0]) - len(previous[0])
        return previous

    def put_all(self, items: Iterable[tuple[bytes, tuple[bytes, int]]]) -> None:
        """Call `put` for each key and its item."""
        for key, item in items:
            self.put(key, item)

    def delete(self, key: bytes) -> Stored | None:
        """Remove `key`. Return its item, or None if the key was absent."""
        if self.on_change is not None:
            self.on_change(key)
        if self._frozen.alive:
            self._frozen.keep(key, is_leaving=True)
        previous = self._items.pop(key)
        if previous is not None:
            self._keys.remove(key)
            self.size_bytes -= len(key) + len(previous[0])
        return previous

    def delete_first(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, Stored]]:
        """Remove and return at most `limit` keys and items from the start of a range, within one block of the index."""
        keys = self._keys.take(start, end, limit)
        if self.on_change is not None:
            for key in keys:
                self.on_change(key)
        if self._frozen.alive:
            for key in keys:
                self._frozen.keep(key, is_leaving=True)
        removed = list(zip(keys, cast("Iterator[Stored]", map(self._items.pop, keys)), strict=True))
        self.size_bytes -= sum([len(key) + len(item[0]) for key, item in removed])
        return removed

    def snapshot(self, piece_bytes: int, start: bytes = b"") -> Iterator[list[Row]]:
        """Return the rows from `start` on as of this call, in pieces. Items are copied on write."""
        preceding = next(self._keys.irange(None, start, (True, False), reverse=True), None)
        return self._frozen.freeze(self._items, self._keys, after=preceding).pieces(piece_bytes)

    def restore(self, pieces: Iterable[list[Row]]) -> Iterator[None]:
        """Replace all items atomically, yielding after each piece. Raises ProtocolError unless the keys ascend."""
        items, keys, size_bytes = LargeDict[Stored](), SortedKeys(), 0
        for rows in pieces:
            for row in rows:
                items.put(row[0], row[1:])
                size_bytes += len(row[0]) + len(row[1])
            try:
                keys.append_sorted([row[0] for row in rows])
            except ValueError as error:
                raise ProtocolError(f"not a key-value snapshot: {error}") from None
            if len(items) != len(keys):
                raise ProtocolError("not a key-value snapshot: a key occurs twice")
            yield
        self._replace_contents(items, keys, size_bytes)

    def freeze(self, piece_bytes: int) -> Iterator[bytes]:
        """Return the encoded pieces of `snapshot`."""
        return map(_encode, self.snapshot(piece_bytes))

    def resolve(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """Return `pieces` unchanged: this store makes no references."""
        return iter(pieces)

    def attach(self, reference: Reference) -> Iterator[None]:
        """Raise ProtocolError: this store makes no references."""
        raise ProtocolError("not a key-value snapshot: it is a checkpoint, whose rows are in a disk store")

    def extend_range(self) -> Steps:
        """Do nothing, because a split doesn't restrict the keys that a memory store can hold later."""
        yield from ()

    def count_moving(self, cut: Cut) -> None:
        """Return None: `split_off` has no use for totals."""

    def divide(self, cut: Cut | None) -> None:
        """Create `divided`, whose steps do most of the work of `split_off` beforehand. None discards it."""
        self.divided = cut and DividedRows(self, cut, MemoryStore(), MemoryStore())
        if self.divided is not None:
            self._frozen.watch(self.divided)

    def take_over(self, other: OrderedStore) -> None:
        """Replace the contents by those of another MemoryStore, which must not be used afterwards."""
        assert isinstance(other, MemoryStore), f"a {type(other).__name__} has no rows in memory"
        self._replace_contents(other._items, other._keys, other.size_bytes)

    def split_off(
        self, cut: Cut, piece_bytes: int, *, totals: RowTotals | None = None, on_removed: OnRemoved | None = None
    ) -> Steps:
        """Remove the keys that `cut` moves, and return their rows as encoded pieces."""
        if self.divided is not None and self.divided.cut[:2] == cut[:2]:
            return (yield from self._split_off_divided(self.divided, piece_bytes, on_removed))
        self.divided, pieces = None, []
        if cut.is_hashed:
            for rows in self.snapshot(piece_bytes):
                if moved := [row for row in rows if cut.moves(row[0])]:
                    pieces.append(_encode(moved))
                if on_removed is not None:
                    on_removed((row[0], row[1:]) for row in moved)
                for row in moved:
                    self.delete(row[0])
                yield max(len(rows), STEP_KEYS)
        else:
            for rows in in_pieces(self._delete_from(cut.at, on_removed), piece_bytes):
                pieces.append(_encode(rows))
                yield max(len(rows), STEP_KEYS)
        return pieces

    def _split_off_divided(self, divided: DividedRows, piece_bytes: int, on_removed: OnRemoved | None) -> Steps:
        """Do what `split_off` does with rows that are divided already. Only expiring items go to `on_removed`."""
        while divided.advance():
            yield STEP_KEYS
        expiring = iter(divided.expiring.items())
        while on_removed is not None and (items := list(islice(expiring, STEP_KEYS))):
            on_removed(items)
            yield STEP_KEYS
        self.take_over(divided.kept)
        return divided.pieces(piece_bytes)

    def _delete_from(self, start: bytes, on_removed: OnRemoved | None) -> Iterator[tuple[bytes, Stored]]:
        """Remove the keys from `start` on in small batches, and yield each with its item."""
        while items := self.delete_first(start, None, STEP_KEYS):
            if on_removed is not None:
                on_removed(items)
            yield from items

    def open_sibling(self) -> MemoryStore:
        """Return a new, independent store."""
        return MemoryStore()

    def keep_siblings(self, kept: Collection[OrderedStore]) -> None:
        """Do nothing: a sibling is freed with the last reference to it."""

    def free_memory(self) -> Iterator[None]:
        """Remove all keys in steps."""
        while self.delete_first(b"", None, STEP_KEYS):
            yield

    def free_when_replaced(self) -> Iterator[None] | None:
        """Return steps that keep large contents alive, and free them after `restore` has replaced them."""
        items, keys, frozen = self._items, self._keys, self._frozen

        def steps() -> Iterator[None]:
            """Free the contents, unless the store or a snapshot still uses them."""
            if items is not self._items and not frozen.alive:
                yield from items.free()
                while keys.take(b"", None, len(keys)):
                    yield

        return steps() if len(keys) > STEP_KEYS else None
