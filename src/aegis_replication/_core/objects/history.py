"""The latest changes that a node has made or learned, kept for peers that lack them."""

from collections import deque
from itertools import islice

import msgspec

from aegis_replication._core.objects.records import Run


class _ActorChanges(msgspec.Struct):
    """Consecutive changes of one actor, numbered from `first` on."""

    first: int
    changes: deque[bytes]


class History:
    """A buffer of at most `bytes_max` of changes for all peers. The oldest are dropped even if still needed."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._tails: dict[str, _ActorChanges] = {}
        self._order: deque[_ActorChanges] = deque()  # the tail of each change, oldest first
        self.size_bytes = 0

    def add(self, actor: str, number: int, change: bytes) -> None:
        """Add a change. If it leaves a gap in its actor's sequence, as after a copy, drop the earlier ones."""
        tail = self._tails.get(actor)
        if tail is None or tail.first + len(tail.changes) != number:
            tail = self._tails[actor] = _ActorChanges(number, deque())
        tail.changes.append(change)
        self._order.append(tail)
        self.size_bytes += len(change)
        while self.size_bytes > self._bytes_max:
            oldest = self._order.popleft()
            self.size_bytes -= len(oldest.changes.popleft())
            oldest.first += 1

    def bytes_from(self, actor: str, first: int) -> int:
        """Return the size of an actor's changes from number `first` on; 0 if that one isn't kept."""
        run = self.changes_from(actor, first, self.size_bytes)
        return sum(map(len, run.changes)) if run else 0

    def changes_from(self, actor: str, first: int, size_bytes: int) -> Run | None:
        """Return about `size_bytes` of an actor's changes from number `first` on; None if that one isn't kept."""
        tail = self._tails.get(actor)
        if tail is None or not 0 <= first - tail.first < len(tail.changes):
            return None
        run = Run(actor, first, [])
        for change in islice(tail.changes, first - tail.first, None):
            run.changes.append(change)
            size_bytes -= len(change)
            if size_bytes <= 0:
                break
        return run
