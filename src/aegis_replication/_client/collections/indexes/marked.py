"""The marked records of an index, which lookups and unique writes read because they may lack their entries."""

from collections.abc import AsyncIterator, Iterable, Mapping
from typing import Any, Final, NamedTuple

from aegis_replication._client.collections.indexes.findings import examine
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.registry import Generation, MarkSet, Registry
from aegis_replication.errors import IndexNotReady
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.message import Span, contains

RECORDS_MAX: Final = 10_000
"""The most marked records that one call reads."""

_PAGE_RECORDS: Final = 500


class Match(NamedTuple):
    """A marked record that matches a query, at its place in the order of the index."""

    position: bytes
    stored: KeyValue


class MarkedRecords:
    """Reads the marks of `index` and their records."""

    def __init__(self, index: StoredIndex, reads: LiveReads) -> None:
        self._index, self.reads = index, reads
        self.registry = Registry(reads.client, index.schema.prefix, index.name.encode())

    async def marks(self, since: Mapping[Generation, int] | None = None) -> MarkSet:
        """Return the result of `Registry.read`. Raises IndexNotReady if the index isn't registered."""
        if (marks := await self.registry.read(self.reads.timeout, since=since)) is None:
            raise self._index.not_built()
        return marks

    async def keys_by_entry(self, marks: MarkSet | None = None) -> dict[bytes, list[bytes]]:
        """Return the keys of the marked records by the entries that they should have."""
        keys: dict[bytes, list[bytes]] = {}
        async for entry, stored in self._with_entries(self.reads, marks or await self.marks()):
            keys.setdefault(entry, []).append(stored.key)
        return keys

    async def within(self, span: Span, marks: MarkSet, source: Any = None) -> list[KeyValue]:
        """Return the marked records whose entries would lie in `span`, as `source` has them, or else the leaders."""
        return [each async for entry, each in self._with_entries(source or self.reads, marks) if contains(span, entry)]

    async def placed(self, span: Span, records: Iterable[KeyValue | None], source: Any = None) -> list[Match]:
        """Return those of `records` that belong in `span`. A duplicate follows the record that has its unique entry."""
        index, entries = self._index, _entries_of(self._index, records)
        matches = {each.key: Match(entry, each) for entry, each in entries if contains(span, entry)}
        if index.declared.unique and matches:
            found = await examine(source or self.reads, index, [matches[key].stored for key in sorted(matches)])
            for key in found.duplicates:
                entry, stored = matches[key]
                matches[key] = Match(entry + b"\0" + key[len(index.schema.prefix) :], stored)
        return [*matches.values()]

    async def require_few(self, marks: MarkSet, source: Any = None) -> None:
        """Raise IndexNotReady if there are too many marked records for one call."""
        count = len(marks.keys_outside_span)
        if span := marks.span:
            count += await (source or self.reads).count(start=span[0], end=span[1])
        if count <= RECORDS_MAX:
            return
        advice = "call build_indexes(), or try again when the background repair is done"
        if 2 * self._index.known.unrepairable > RECORDS_MAX:
            advice = (
                "most are duplicates, or invalid for this class. Correct those that check_indexes() lists, or move "
                "them to another prefix, and call build_indexes()"
            )
        raise IndexNotReady(f"{self._index} may lack {count:,} records, because writers have bypassed it: {advice}")

    async def _with_entries(self, source: Any, marks: MarkSet) -> AsyncIterator[tuple[bytes, KeyValue]]:
        """Yield each valid marked record with its entry. Raises IndexNotReady if there are too many."""
        await self.require_few(marks, source)
        keys, span = marks.keys_outside_span, marks.span
        for first in range(0, len(keys), _PAGE_RECORDS):
            for pair in _entries_of(self._index, await source.get_many(keys[first : first + _PAGE_RECORDS])):
                yield pair
        while span:
            page = await source.list(start=span[0], end=span[1], limit=_PAGE_RECORDS)
            for pair in _entries_of(self._index, page.items):
                yield pair
            span = page.cursor and (page.cursor, span[1])


def _entries_of(index: StoredIndex, records: Iterable[KeyValue | None]) -> list[tuple[bytes, KeyValue]]:
    """Return each valid one of `records` with its entry."""
    return [(entry, each) for each in records if each and (entry := index.entry_if_valid(each))]
