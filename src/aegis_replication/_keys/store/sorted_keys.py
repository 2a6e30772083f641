"""The sorted keys of a large map. Adding or removing a whole block of them takes as long as a few single keys."""

from bisect import bisect_left
from typing import Any

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication._keys.store.large_dict import hide_from_gc


class SortedKeys(SortedList):  # type: ignore[misc]
    """A SortedList of keys whose blocks the garbage collector doesn't visit.

    SortedList keeps its values in the blocks `_lists`, and the last value of each block in `_maxes`. It makes `_index`,
    which finds positions, again when that is empty.
    """

    def take(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Remove and return the first keys of [start, end), at most `limit` and from one block; [] if none is left."""
        blocks: list[list[bytes]] = self._lists
        number = bisect_left(self._maxes, start)
        if number == len(blocks):
            return []
        block = blocks[number]
        first = bisect_left(block, start)
        after = min(first + limit, len(block) if end is None else bisect_left(block, end))
        taken = block[first:after]
        if taken:
            del block[first:after]
            if block:
                self._maxes[number] = block[-1]
            else:
                del blocks[number], self._maxes[number]
            self._invalidate_index(-len(taken))
        return taken

    def append_sorted(self, keys: list[bytes]) -> None:
        """Add keys that are in order and come after all that are here. Raises ValueError for others."""
        if sorted(keys) != keys or (keys and self._maxes and keys[0] <= self._maxes[-1]):
            raise ValueError(f"keys are not in order from {keys[0]!r:.80} on")
        size: int = self._load
        for first in range(0, len(keys), size):
            block = keys[first : first + size]
            self._lists.append(hide_from_gc(block))
            self._maxes.append(block[-1])
        self._invalidate_index(len(keys))

    def _expand(self, number: int) -> None:
        """Split a block that has grown too large, as SortedList does, and hide both halves from the collector.

        Otherwise each full collection would visit every key, and block the event loop.
        """
        blocks = self._lists
        if len(blocks[number]) > 2 * self._load:
            super()._expand(number)
            hide_from_gc(blocks[number])
            hide_from_gc(blocks[number + 1])
        elif self._index:
            super()._expand(number)

    def _invalidate_index(self, added: int) -> None:
        """Add `added` to the length, and invalidate the positional index."""
        self._len += added
        index: Any = self._index
        index.clear()
