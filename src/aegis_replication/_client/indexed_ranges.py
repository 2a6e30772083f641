"""The indexed collections of a client, whose indexes its snapshots include."""

from typing import Any, Final
from weakref import ref

from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.message import Span, intersection

SEPARATE_RANGES_MAX: Final = 32


class IndexedRanges:
    """Remembers each IndexSet for as long as its collection exists. Any thread may use it.

    A snapshot could instead always include the index keys for its prefix. But then each one might involve another
    shard, and would first be denied to a user who has no indexes and therefore no role on them.
    """

    def __init__(self) -> None:
        self._references: set[ref[Any]] = set()  # unlike a WeakSet, this can be copied while other threads add to it

    def add(self, indexes: Any) -> None:
        """Remember the IndexSet of a collection."""
        self._references.add(ref(indexes, self._references.discard))

    def beside(self, span: Span) -> list[Span]:
        """Return the ranges outside `span` that hold the index keys of the collections within `span`."""
        alive = [each for reference in self._references.copy() if (each := reference()) is not None]
        prefixes = sorted({each.root[:-1] for each in alive if _has_prefix(span, each.schema.prefix)})
        ranges = [(each, prefix_end(each)) for each in prefixes if not _has_prefix(span, each)]
        if len(ranges) > SEPARATE_RANGES_MAX:  # each range is an operation of the batch that opens the snapshot
            return [(ranges[0][0], max(end or b"" for _, end in ranges))]
        return [*ranges]


def _has_prefix(span: Span, prefix: bytes) -> bool:
    """Return whether `span` includes all keys that begin with `prefix`."""
    keys = prefix, prefix_end(prefix)
    return intersection(span, keys) == keys
