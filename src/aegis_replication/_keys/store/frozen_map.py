"""Copy-on-write snapshots of a large map, built one piece at a time.

Copying a million keys at once takes longer than a heartbeat may wait. Here the copy is made as its pieces are pulled,
each in about a millisecond. A value that is overwritten before its piece was made is saved, for which each write
pays one look-up. So a copy needs memory only for what is written until it is done.
"""

from collections.abc import Iterator
from heapq import merge
from typing import Any
from weakref import ref

from aegis_replication._keys.store.large_dict import LargeDict
from aegis_replication._keys.store.sorted_keys import SortedKeys
from aegis_replication.state_machine.store import ROW_OVERHEAD_BYTES, Row, Stored


class FrozenMap:
    """The items of a sorted map as they were when this object was made. `pieces` gives them out once, in order.

    As long as this object lives, the map's owner calls `keep` before it changes a key.
    """

    __slots__ = ("__weakref__", "_original_items", "_deleted_keys", "_items", "_keys", "_last_emitted_key")

    def __init__(self, items: LargeDict[Stored], keys: Any, after: bytes | None = None) -> None:
        """If `after` is given, the copy holds only greater keys."""
        # The live map.
        self._items, self._keys = items, keys
        # The former items of keys that were written since, and that no piece holds yet; () for keys that were absent.
        self._original_items: LargeDict[Stored | tuple[()]] = LargeDict()
        # Those among these keys that were deleted since, and perhaps set again.
        self._deleted_keys: Any = SortedKeys()
        # The last key that a piece holds. Invariant: `_original_items` has no key up to it.
        self._last_emitted_key = after

    def keep(self, key: bytes, *, is_leaving: bool = False) -> None:
        """Keep the item of `key`, which is about to be written, or deleted if `is_leaving`."""
        if self._last_emitted_key is not None and key <= self._last_emitted_key:
            return
        before = self._original_items.get(key)
        if before is None:
            before = self._items.get(key) or ()
            self._original_items.put(key, before)
        if is_leaving and before and key not in self._deleted_keys:
            self._deleted_keys.add(key)

    def pieces(self, piece_bytes: int) -> Iterator[list[Row]]:
        """Yield lists of rows. Each list ends with the row that brings its size to `piece_bytes`."""
        lines: list[Any] = []
        pop_before, get_current = self._original_items.pop, self._items.get
        while True:
            size = 0
            for key in self._remaining_keys():
                if key == self._last_emitted_key:
                    continue  # a key that was deleted and set again comes twice
                self._last_emitted_key = key
                if (stored := pop_before(key)) is None:
                    stored = get_current(key)
                if not stored:
                    continue
                lines.append((key, *stored))
                size += len(key) + len(stored[0]) + ROW_OVERHEAD_BYTES
                if size >= piece_bytes:
                    break
            else:
                if lines:
                    yield lines
                return
            yield lines
            lines = []

    def _remaining_keys(self) -> Iterator[bytes]:
        """Yield, in order, the keys after the last one in any piece."""
        living: Iterator[bytes] = self._keys.irange(self._last_emitted_key, None, (False, True))
        if not self._deleted_keys:
            return living
        return merge(living, self._deleted_keys.irange(self._last_emitted_key, None, (False, True)))


class FrozenMaps:
    """The open snapshots of one map. They are weakly referenced, so an abandoned one is dropped."""

    __slots__ = ("alive",)

    def __init__(self) -> None:
        # Empty most of the time. The map's owner looks here before each write.
        self.alive: list[ref[Any]] = []

    def freeze(self, items: LargeDict[Stored], keys: Any, after: bytes | None) -> FrozenMap:
        """Return a new copy of the map as it is now, without the keys up to `after`."""
        frozen = FrozenMap(items, keys, after)
        self.watch(frozen)
        return frozen

    def watch(self, copy: object) -> None:
        """Call `copy.keep` as that of a FrozenMap, for as long as `copy` lives."""
        self.alive.append(ref(copy, self.alive.remove))

    def keep(self, key: bytes, *, is_leaving: bool = False) -> None:
        """Keep the item of `key` for all copies. It is about to be written, or deleted if `is_leaving`."""
        for each in self.alive:
            frozen = each()
            if frozen is not None:
                frozen.keep(key, is_leaving=is_leaving)
