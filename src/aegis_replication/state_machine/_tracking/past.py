"""A read-only view of the store at a past revision."""

from collections.abc import Iterator
from heapq import merge

from aegis_replication.state_machine._tracking.state import TrackedState
from aegis_replication.state_machine.store import OrderedStore, Stored


class PastStore:
    """The items as of `revision`, which must not be below the history's floor. The next write invalidates the view."""

    __slots__ = ("_former", "_store")

    def __init__(self, store: OrderedStore, state: TrackedState, revision: int) -> None:
        self._store = store
        # For each key that has changed since the revision, the item before its first change.
        self._former: dict[bytes, Stored | None] = {}
        for _, _, key, before, _, _ in state.history.rows.since(revision + 1):
            state.scanned_rows += 1
            self._former.setdefault(key, before)

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item that `key` had, or None."""
        return self._former[key] if key in self._former else self._store.get(key)

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the keys and items that [start, end) had."""
        former = self._former
        changed = sorted([key for key in former if start <= key and (end is None or key < end)], reverse=reverse)
        unchanged = (pair for pair in self._store.items(start, end, reverse=reverse) if pair[0] not in former)
        return merge(unchanged, ((key, item) for key in changed if (item := former[key])), reverse=reverse)
