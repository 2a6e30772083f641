"""A read-only view of the store at a past revision. The cost of a read is independent of writes outside its range."""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import islice, repeat
from operator import itemgetter

from aegis_replication.state_machine._coordination.state import TrackedState
from aegis_replication.state_machine.store import OrderedStore, Stored


class HistoricalStoreView:
    """The items as of `revision`, which must not be below the history's floor. The next write invalidates the view."""

    __slots__ = ("_revision", "_state", "_store")

    def __init__(self, store: OrderedStore, state: TrackedState, revision: int) -> None:
        self._store, self._state, self._revision = store, state, revision

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item that `key` had, or None."""
        row = self._state.history.by_key.first_after(key, self._revision)
        return self._store.get(key) if row is None else row[3]

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the keys and items that [start, end) had."""
        return ((key, former) for key, former, _ in self.versions(start, end, reverse=reverse) if former is not None)

    def versions(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Stored | None, Stored | None]]:
        """Yield each key of [start, end) that exists or may have existed, with its former and its current item."""
        state, previous = self._state, None
        pairs: Iterable[tuple[bytes, Stored | None]] = self._store.items(start, end, reverse=reverse)
        removed = zip(self._removed(start, end, reverse=reverse), repeat(None))
        for key, item in merge(pairs, removed, key=itemgetter(0), reverse=reverse):
            if key != previous:  # of equal keys, the merge yields the store's first
                row, previous = state.history.by_key.first_after(key, self._revision), key
                state.scanned_rows += 1
                yield key, item if row is None else row[3], item

    def _removed(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterable[bytes]:
        """Return the ordered keys of a range that were removed since the revision, and possibly some removed earlier.

        They come from the index, unless fewer rows were written since. Many keys of a queue were removed earlier.
        """
        history = self._state.history
        count = history.by_key.count_removed(start, end)
        rows = list(islice(history.rows.since(self._revision + 1), count))
        self._state.scanned_rows += len(rows)
        if len(rows) == count:
            return history.by_key.removed(start, end, reverse=reverse)
        keys = {row[2] for row in rows if row[4] is None}
        return sorted([key for key in keys if start <= key and (end is None or key < end)], reverse=reverse)
