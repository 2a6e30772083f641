"""The indexing of records that lack their entries, in short transactions that run beside the writers."""

from collections.abc import AsyncIterator, Sequence
from functools import partial
from typing import Any, Final

from aegis_replication._client.collections.indexes.doubts import has_fallback, may_be_record, may_take_default
from aegis_replication._client.collections.indexes.factories import are_current, joined, results_for
from aegis_replication._client.collections.indexes.findings import Findings, examine
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.recorded_defaults import (
    make_others_check,
    needed_by_others,
    withdraw_other_defaults,
)
from aegis_replication._client.collections.indexes.registry import MarkSet, Registry
from aegis_replication._client.collections.indexes.sources import IndexClient, LiveReads
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import InvalidValue, LimitExceeded
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.message import Span, intersection

LISTED_MAX: Final = 1_000
_REMEMBERED_MAX: Final = 1_000_000


class Repair:
    """Adds the missing entries of one index or, if `is_dry`, only counts them. Its iterators yield (done, total).

    A duplicate or an invalid record can't get an entry, so it stays marked. Unless the index `is_built`, the first
    invalid record raises InvalidValue.
    """

    def __init__(
        self, client: IndexClient, index: StoredIndex, step_records: int, *, is_built: bool = True, is_dry: bool = False
    ) -> None:
        self._client, self._reads, self._index, self._step_records = client, LiveReads(client), index, step_records
        self.is_built, self._is_dry = is_built, is_dry
        self._registry = Registry(client.dispatcher, index.schema.prefix, index.name.encode())
        self._records = index.records
        self._lacking: dict[bytes, bytes] = {}  # in a dry run, the owner of each missing unique entry
        self.missing = self.kept = 0  # the entries that were missing, and the records that stay marked
        self.has_other_defaults = False  # whether it has added entries that other classes may expect elsewhere
        self.left_marked: set[bytes] = set()  # those of them whose own keys were marked
        # The first LISTED_MAX of each kind, as in Findings.
        self.duplicates: dict[bytes, bytes] = {}
        self.invalid: dict[bytes, InvalidValue] = {}

    @property
    def replaced(self) -> int:
        """The number of added entries whose records may have had another one."""
        return self.missing if self.is_built else 0

    async def visit_all(self, *, is_registered: bool) -> AsyncIterator[tuple[int, int]]:
        """Handle every record. If the index `is_registered`, clear the marked range on the way."""
        start, end = self._records
        done, total, scan = 0, await self._reads.count(start=start, end=end), self._begin_pass()
        while True:
            marks = await self._registry.read() if is_registered else None
            count, cursor = await self._scan(scan.ahead, marks)
            yield (done := done + count), max(done, total)
            if cursor is None:
                break
            await scan.advance(cursor, marks)
        await scan.finish()

    async def visit_marked(self) -> AsyncIterator[tuple[int, int]]:
        """Handle the marked records once. Keys that are marked meanwhile come first, so that they don't pile up."""
        marks, scan, done, total = None, self._begin_pass(), 0, 0
        while marks := await self._registry.read(newer_than=marks):
            ahead = scan.ahead
            keys, span = marks.keys, marks.span and intersection(marks.span, ahead)
            if span and not total:
                total = await self._reads.count(start=ahead[0], end=ahead[1])
                done = max(total - await self._reads.count(start=span[0], end=span[1]), 0)
            for first in range(0, len(keys), self._step_records):
                part = keys[first : first + self._step_records]
                records = await self._reads.get_many(part)
                # A scan doesn't keep these marked, so that they can't fill the limit for good.
                doubtful = {each.key for each in records if each and has_fallback(self._index, each)}
                kept = await self._visit(records, are_marked=True) | doubtful
                await self._registry.clear(marks, {*part}, None, kept)
                self.left_marked |= kept
                if not total:
                    yield first + len(part), len(keys)
            if not span:
                break
            count, cursor = await self._scan(span, marks)
            yield (done := done + count), max(done, total)
            if cursor is None:
                break
            await scan.advance(cursor, marks)
        await scan.finish()

    def _begin_pass(self) -> _Pass:
        """Return a pass that has all records ahead."""
        return _Pass(self._reads, self._registry, self._records)

    async def _scan(self, span: Span, marks: MarkSet | None) -> tuple[int, bytes | None]:
        """Handle the first page of `span`, and clear it in `marks`. Return its length, and where to continue."""
        page = await self._reads.list(start=span[0], end=span[1], limit=self._step_records)
        kept = await self._visit(page.items, is_in_marked_range=bool(marks and marks.span))
        if marks and not await self._registry.clear(marks, (), (span[0], page.cursor or span[1]), kept):
            return 0, span[0]  # the shards have changed
        return len(page.items), page.cursor

    async def _visit(
        self, records: Sequence[KeyValue | None], *, are_marked: bool = False, is_in_marked_range: bool = False
    ) -> set[bytes]:
        """Handle `records`, and return the keys of those that must stay marked.

        Plain reads suffice for a record that has its entry: a later write either maintains that, or leaves a new mark.
        """
        present = {each.key: each for each in records if each}
        suspects = [*present]
        if self.is_built:
            suspects = (await examine(self._reads, self._index, records, are_marked=are_marked)).keys
            if are_marked or is_in_marked_range:  # without its mark, other classes no longer find such a record
                suspects = sorted({*suspects, *[each.key for each in self._lacking_fields(records)]})
        kept: set[bytes] = set()
        for found in await self._confirm(suspects, are_marked):
            if found.invalid and not self.is_built:
                raise next(iter(found.invalid.values()))
            self.missing += len(found.missing)
            _add_listed(self.duplicates, found.duplicates)
            _add_listed(self.invalid, found.invalid)
            kept.update(found.duplicates, [key for key in found.invalid if may_be_record(self._index, present[key])])
        self.kept += len(kept)
        return kept

    async def _confirm(self, keys: list[bytes], are_marked: bool) -> list[Findings]:
        """Examine and index the records at `keys` in one transaction, or in several if that would be too large."""
        work = partial(self._index_in, keys, are_marked)
        try:
            found: Findings | None = await self._client.transactions.transact(work) if keys else None
        except LimitExceeded:
            if not (half := len(keys) // 2):
                raise
            return await self._confirm(keys[:half], are_marked) + await self._confirm(keys[half:], are_marked)
        if found and self._is_dry and self._index.declared.unique and len(self._lacking) < _REMEMBERED_MAX:
            self._lacking |= {entry: key for key, entry in found.missing.items()}
        return [found] if found else []

    async def _index_in(self, keys: list[bytes], are_marked: bool, tx: Transaction) -> Findings:
        """Add the missing entries of the records at `keys`, and return the findings."""
        index, records = self._index, await tx.get_many(keys)
        # The factories are called before and after the entries are computed, in case their results change meanwhile.
        lacking = {each.key: results_for(index, each) for each in self._lacking_fields(records)}
        found = await examine(tx, index, records, self._lacking, are_marked=are_marked)
        if self._is_dry:
            return found
        held = await tx.get_many([*found.missing.values()])
        replaced = [each for key, each in zip(found.missing, held, strict=True) if each and index.owner_of(each) != key]
        if await needed_by_others(tx, index, replaced):
            await make_others_check(tx, index)
        for key, entry in found.missing.items():
            await tx.put(entry, index.value_of(key))
        if listed := lacking.keys() - found.duplicates.keys() - found.invalid.keys():
            results = joined(lacking[key] for key in listed)
            is_listed = are_current(index, results)
            self.has_other_defaults |= await withdraw_other_defaults(tx, index, results if is_listed else None)
        return found

    def _lacking_fields(self, records: Sequence[KeyValue | None]) -> list[KeyValue]:
        """Return those of `records` whose entries may come from a default."""
        index = self._index
        return [each for each in records if each and index.defaults and may_take_default(index, each.value)]


class _Pass:
    """The position of one pass over the records, which ends at the last key that existed after its first page.

    It would otherwise never catch up with a writer of ascending keys. A later record has its entry or a newer mark,
    like one that is written behind the position.
    """

    def __init__(self, reads: LiveReads, registry: Registry, records: Span) -> None:
        self._reads, self._registry, self.ahead = reads, registry, records
        self._has_end = False
        self._tail: tuple[MarkSet, Span] | None = None  # a range that was empty after these marks had been read

    async def advance(self, cursor: bytes, marks: MarkSet | None) -> None:
        """Continue at `cursor`. `marks` were read before this call."""
        end = self.ahead[1]
        if not self._has_end:
            self._has_end, end = True, await self._reads.end_of_keys(start=cursor, end=end)
            if marks and end is not None and end != self.ahead[1]:
                self._tail = marks, (end, self.ahead[1])
        self.ahead = cursor, end

    async def finish(self) -> None:
        """Clear the marked range after the last key. It stays for another pass if the shards have changed."""
        if self._tail is not None:
            marks, span = self._tail
            await self._registry.clear(marks, (), span, ())


def _add_listed(listed: dict[bytes, Any], found: dict[bytes, Any]) -> None:
    """Add the items of `found` to `listed`, until it has LISTED_MAX."""
    for key, item in found.items():
        if len(listed) < LISTED_MAX:
            listed[key] = item
