"""The uncommitted writes of one command, in memory that doesn't grow with the items that it deletes or replaces.

A command writes to the store at once, and keeps the previous items for a rollback and for the history. Once these
exceed HELD_BYTES_MAX, a command that can't fail publishes them and continues. Any other defers its remaining writes
until it has succeeded, and then makes and publishes them in parts.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

import msgspec
from sortedcontainers import SortedDict  # type: ignore[import-untyped]

from aegis_replication._base.key_ranges import KeyRanges
from aegis_replication.state_machine.commands import DeleteRange
from aegis_replication.state_machine.store import Change, OrderedStore, Stored

HELD_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size of the previous items at which a write set is full. Replicated state doesn't depend on it."""

CHANGE_OVERHEAD_BYTES: Final = 256
"""The approximate memory of a Change, besides its key and values."""

_STEP_BYTES: Final = 256 * 1024  # of the items that one call of `delete_first` reads

PlainWrite: TypeAlias = DeleteRange | tuple[bytes, Stored | None]
"""A write that can't fail: the deletion of a range, or a key and its new item. None removes the key."""


class DeferredWrites:
    """A view of a store that takes writes, as OrderedStore specifies them, and leaves the store unchanged."""

    def __init__(self, store: OrderedStore) -> None:
        self._store = store
        self._hidden = KeyRanges()  # Invariant: it has each key that was written or deleted.
        self._written: Any = SortedDict()
        self.log: list[PlainWrite] = []  # the writes, in order

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item of `key`, or None."""
        return self._written.get(key) if key in self._hidden else self._store.get(key)

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the keys and items of a range."""
        assert not reverse, "no operation reads in reverse"
        stored = chain.from_iterable(self._store.items(*gap) for gap in self._hidden.gaps(start, end))
        written = ((key, self._written[key]) for key in self._written.irange(start, end, (True, False)))
        return iter(merge(stored, written, key=itemgetter(0)))

    def put(self, key: bytes, item: Stored) -> Stored | None:
        """Set the item of `key`. Return the previous item, or None."""
        before, self._written[key] = self.get(key), item
        self._hidden.add(key, key + b"\0")
        self.log.append((key, item))
        return before

    def delete(self, key: bytes) -> Stored | None:
        """Remove `key`. Return its item, or None if the key was absent."""
        if (before := self.get(key)) is not None:
            self._written.pop(key, None)
            self._hidden.add(key, key + b"\0")
            self.log.append((key, None))
        return before

    def delete_first(self, start: bytes, end: bytes | None, limit: int) -> list[tuple[bytes, Stored]]:
        """Remove and return at most `limit` keys and items from the start of a range."""
        items, size = [], 0
        for pair in islice(self.items(start, end), limit):
            items.append(pair)
            size += len(pair[0]) + len(pair[1][0])
            if size >= _STEP_BYTES:
                break
        if items:
            end = items[-1][0] + b"\0"
            for key in list(self._written.irange(start, end, (True, False))):
                del self._written[key]
            self._hidden.add(start, end)
            if self.log and isinstance(last := self.log[-1], DeleteRange) and last.start == start:
                self.log.pop()  # the new range continues it
            self.log.append(DeleteRange(start, end))
        return items


class WriteSet(msgspec.Struct, gc=False):
    """The writes of one command."""

    store: OrderedStore | DeferredWrites  # where the command reads and writes
    version: int
    removal_cause: int
    may_fail: bool
    is_decided: bool = False  # the command resolves a committed transaction
    changes: list[Change] = []  # made in `store`, and not published yet
    held_bytes: int = 0  # of the previous items in `changes`
    published_count: int = 0
    _applied: list[Change] = []  # while writes are deferred, the changes that were made before

    def last_value_bytes(self) -> int:
        """Return the size of the value that the last write has replaced or deleted."""
        return len(before[0]) if self.changes and (before := self.changes[-1][1]) else 0

    def write(self, key: bytes, item: Stored | None) -> Stored | None:
        """Set the item of `key`, or remove the key if `item` is None. Return the previous item, or None."""
        before = self.store.delete(key) if item is None else self.store.put(key, item)
        if before is not None:
            self.held_bytes += len(key) + len(before[0]) + CHANGE_OVERHEAD_BYTES
        if before or item:
            self.changes.append((key, before, item))
        return before

    def take_changes(self) -> list[Change]:
        """Remove and return `changes`."""
        changes, self.changes, self.held_bytes = self.changes, [], 0
        return changes

    def defer(self) -> None:
        """Keep further writes out of the store. If they are already, drop their changes, which need no rollback."""
        changes = self.take_changes()
        if not isinstance(self.store, DeferredWrites):
            self.store, self._applied = DeferredWrites(self.store), changes

    def stop_deferring(self, store: OrderedStore) -> list[PlainWrite]:
        """Return the deferred writes, and go back to `store` and the changes that were made in it."""
        assert isinstance(self.store, DeferredWrites), "no write was deferred"
        log, self.store, self.changes, self._applied = self.store.log, store, self._applied, []
        return log
