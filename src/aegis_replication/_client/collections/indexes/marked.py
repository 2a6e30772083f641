"""The marked records of an index, which may lack their entries, and the one protocol that accounts for them.

1. Read the marks, and the entries that their records should have.
2. Read the index, and the marked records that belong in the same range.
3. The result holds if no shard has a newer mark. A lookup reads the marks again for that, and a commit checks them.

Otherwise, read the newer marks and their records. If it happens again, make the writers wait.
"""

from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import Final

from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.registry import Generation, MarkSet, Registry
from aegis_replication._client.collections.indexes.sources import LiveReads, Source
from aegis_replication.errors import IndexNotReady
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import has_seal
from aegis_replication.state_machine.message import Span

RECORDS_MAX: Final = 10_000
"""The most marked records that one call reads."""

RENEWALS_MAX: Final = 1
"""How often a call starts over for newer marks before it makes the bypassing writers wait."""

_PAGE_RECORDS: Final = 500


class MarkedRecords:
    """The valid marked records of `index`, as far as one lookup or transaction has read them."""

    def __init__(self, index: StoredIndex, reads: LiveReads) -> None:
        self._index, self.reads = index, reads
        self.registry = Registry(reads.client.dispatcher, index.schema.prefix, index.name.encode())
        self._records: dict[bytes, tuple[bytes, int]] = {}  # the entry and the version of each
        self._sorted: list[tuple[bytes, bytes]] = []  # their entries and keys

    async def read_marks(
        self, newer_than: MarkSet | None = None, since: Mapping[Generation, int] | None = None
    ) -> MarkSet:
        """Return the result of `Registry.read`. Raises IndexNotReady if the index isn't registered."""
        if (marks := await self.registry.read(self.reads.timeout, newer_than=newer_than, since=since)) is None:
            raise self._index.not_built()
        return marks

    async def add(self, marks: MarkSet, source: Source | None = None) -> None:
        """Read the records of `marks` from `source`, or else from the leaders. Raises IndexNotReady for too many."""
        async for records in self._pages(marks, source or self.reads):
            for each in records:
                if each and (entry := self._index.entry_if_valid(each)):
                    self._records[each.key] = entry, each.version
        self._sorted = sorted([(entry, key) for key, (entry, _) in self._records.items()])

    async def read(self, status: bytes | None) -> MarkSet:
        """Take the first step, after the index was seen with `status`. Return the marks."""
        await self.add(marks := await self.read_marks())
        if has_seal(status):  # no other record can lose its entry while that status lasts
            self._index.unindexed = status, [entry for entry, _ in self._sorted]
        return marks

    def keys_within(self, span: Span) -> list[bytes]:
        """Return the keys of the records that belonged in `span` when they were read."""
        first = bisect_left(self._sorted, (span[0],))
        last = len(self._sorted) if span[1] is None else bisect_left(self._sorted, (span[1],))
        return [key for _, key in self._sorted[first:last]]

    def are_unchanged(self, records: Iterable[KeyValue | None]) -> bool:
        """Return whether `records`, which were read again, all still have their versions."""
        return all(each and each.version == self._records[each.key][1] for each in records)

    async def _pages(self, marks: MarkSet, source: Source) -> AsyncIterator[Sequence[KeyValue | None]]:
        """Yield the marked records in parts."""
        keys, span = marks.keys_outside_span, marks.span
        self._require_few(len(keys) + (await source.count(start=span[0], end=span[1]) if span else 0))
        for first in range(0, len(keys), _PAGE_RECORDS):
            yield await source.get_many(keys[first : first + _PAGE_RECORDS])
        while span:
            page = await source.list(start=span[0], end=span[1], limit=_PAGE_RECORDS)
            yield page.items
            span = None if page.cursor is None else (page.cursor, span[1])

    def _require_few(self, count: int) -> None:
        """Raise IndexNotReady if `count` marked records are too many for one call."""
        if count <= RECORDS_MAX:
            return
        advice = "call build_indexes(), or try again when the background repair is done"
        if 2 * self._index.known.unrepairable > RECORDS_MAX:
            advice = (
                "most are duplicates, or invalid for this class. Correct those that check_indexes() lists, or move "
                "them to another prefix, and call build_indexes()"
            )
        raise IndexNotReady(f"{self._index} may lack {count:,} records, because writers have bypassed it: {advice}")
