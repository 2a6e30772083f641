"""A commit's checks of stale index entries, which neither their number nor their removal can fail.

A writer can make a stale entry valid without touching it, so the commit checks each record that a lookup has skipped.
A change of such a record is a conflict only if it has made the entry valid.
Since it thereby checks the records of all entries that were used, it can tolerate the removal of any entry.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.collections.indexes.cleanup import STEP_ENTRIES, remove_stale_later
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.sources import IndexClient, LiveReads
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.transactions.attempt import SENDS_MAX, Attempt, failed_part
from aegis_replication.errors import Conflict, LimitExceeded
from aegis_replication.state_machine.commands import (
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    BatchResult,
    CheckRange,
    Condition,
    KeyValue,
    Operation,
)
from aegis_replication.state_machine.message import Span

CONDITIONS_MAX: Final = OPERATIONS_PER_BATCH_MAX
"""The size of a commit up to which it checks skipped records one by one. A larger one checks their ranges."""


class StaleEntries:
    """The stale entries that one attempt has met. Their records don't count towards its limit."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.indexes: dict[bytes, IndexSet] = {}  # those that the attempt has used, by their root
        self.kept: set[bytes] = set()  # the entries that the attempt's writes have left in place
        self._entries = defaultdict[StoredIndex, list[bytes]](list)  # that await their cleanup
        self._versions: dict[bytes, int] = {}  # of the skipped records; 0 if absent
        self._skipped = defaultdict[bytes, set[tuple[StoredIndex, bytes]]](set)  # the entries of each of them
        self._spans: dict[bytes, Span] = {}  # by the prefix of a collection, a range with all its skipped records

    def skip(self, index: StoredIndex, entry: KeyValue, record: KeyValue | None) -> None:
        """Make the commit check that `entry` is still stale, as it is for `record`."""
        key = index.owner_of(entry)
        self._versions.setdefault(key, record.version if record else 0)
        self._skipped[key].add((index, entry.key))
        start, end = self._spans.get(index.schema.prefix, (key, b""))
        self._spans[index.schema.prefix] = min(start, key), max(end or b"", key + b"\0")

    def clean_later(self, index: StoredIndex, entries: list[bytes]) -> None:
        """Start the removal of `entries` after the transaction's block, so that the commit is sent only once."""
        if self._attempt.endings is None:
            remove_stale_later(self._client, index, entries)
            return
        if not self._entries:
            self._attempt.endings.append(self._clean)
        self._entries[index] += entries

    async def _clean(self, error: BaseException | None) -> None:
        """Start the removal of the entries that were skipped."""
        await move_to_loop()
        for index, entries in self._entries.items():
            remove_stale_later(self._client, index, [*dict.fromkeys(entries)])

    async def send(self, write: Write, batch: Batch, level: str | None, name: str) -> BatchResult:
        """Send `batch` with the checks of the skipped records, and again after each change that is no conflict."""
        attempt, own = self._attempt, len(batch.conditions)
        fits = own + len(batch.operations) + len(self._versions) <= CONDITIONS_MAX
        ranges = [] if fits else await self._check_ranges()
        sends = 0
        while True:
            skipped = [Condition(key, None, version) for key, version in self._versions.items()] if fits else []
            sent = Batch((*ranges, *batch.operations), (*batch.conditions, *skipped))
            try:
                result: BatchResult = await write(sent, level, attempt.time_left(), name=name)
            except LimitExceeded:
                if not skipped:
                    raise
                fits, ranges = False, await self._check_ranges()  # their keys may have too many bytes
                continue
            sends += 1
            if result.failed is None:
                return replace(result, results=result.results[len(ranges) :])
            failed, added = failed_part(sent, result), len(skipped) + len(ranges)
            if not own <= result.failed < own + added:
                if sends == SENDS_MAX or failed in await self._without_removed([failed]):
                    return replace(result, failed=result.failed - (added if result.failed >= own else 0))
                if sends > 1:  # the cleanup goes on, so it must wait
                    await attempt.take_turn()
                batch = Batch(
                    await self._without_removed(batch.operations), await self._without_removed(batch.conditions)
                )
            elif sends == SENDS_MAX:
                key = failed.start if isinstance(failed, CheckRange) else [*self._versions][result.failed - own]
                raise Conflict(key, "the records behind stale index entries kept changing or expiring")
            elif not isinstance(failed, CheckRange):
                attempt.ranges.scanned += self._spans.values()  # for the reservation
                await attempt.take_turn()
                await self._read_again()
            elif await self._recounted(failed) != failed:
                ranges = [await self._recounted(each) for each in ranges]
            else:
                await attempt.take_turn()
                ranges = await self._check_ranges()
            attempt.require_time()

    async def _check_ranges(self) -> list[CheckRange]:
        """Return checks of ranges that hold all skipped records. Raises Conflict if an entry has become valid.

        The records are read after the ranges, so the checks notice each write that these reads miss.
        """
        self._attempt.ranges.scanned += self._spans.values()  # for a reservation
        checks = [check for span in self._spans.values() for check in await self._count(span)]
        await self._read_again()
        return checks

    async def _read_again(self) -> None:
        """Update the versions of the skipped records. Raises Conflict if an entry has become valid."""
        keys = [*self._versions]
        for first in range(0, len(keys), STEP_ENTRIES):
            part = keys[first : first + STEP_ENTRIES]
            for key, record in zip(part, await self._reads().get_many(part), strict=True):
                if not all(index.is_stale(entry, record) for index, entry in self._skipped[key]):
                    raise Conflict(key)
                self._versions[key] = record.version if record else 0

    async def _without_removed[Part: Condition | Operation](self, parts: Sequence[Part]) -> tuple[Part, ...]:
        """Return conditions or operations of the commit, adapted to the entries that were removed since their read."""
        keys = [each.key for each in parts if isinstance(each, Condition) and self._is_dispensable(each.key)]
        absent = {key for key, held in zip(keys, await self._reads().get_many(keys), strict=True) if held is None}
        adapted: list[Any] = [*parts]
        for at, each in enumerate(parts):
            if isinstance(each, Condition) and each.key in absent:
                adapted[at] = Condition(each.key, None, 0)
            elif isinstance(each, CheckRange) and self._index_of(each.start):
                adapted[at] = await self._recounted(each)
        return tuple(adapted)

    def _is_dispensable(self, key: bytes) -> bool:
        """Return whether `key` is an entry that was read, unless the write of its record has left it in place."""
        if self._attempt.read.get(key) is None or self._index_of(key) is None:
            return False
        return key in self._attempt.written or key not in self.kept

    async def _recounted(self, check: CheckRange) -> CheckRange:
        """Return `check` with a lower count if keys were only removed. It still fails for any key that was written."""
        parts = [each for each in await self._count((check.start, check.end)) if each.shard == check.shard]
        if any(each.newest > check.newest for each in parts):
            return check
        return replace(check, count=sum(each.count for each in parts))

    async def _count(self, span: Span) -> list[CheckRange]:
        """Return the checks of `span` as it is now."""
        keyspace = self._attempt.requests.keyspace
        assert keyspace is not None, "only a keyspace reads ranges"
        return await keyspace.count(span, self._attempt.time_left())

    def _index_of(self, key: bytes) -> StoredIndex | None:
        """Return the index among whose entries `key` lies, if the attempt has used it."""
        declared = (index for each in self.indexes.values() for index in each.declared)
        return next((index for index in declared if key.startswith(index.entries)), None)

    @property
    def _client(self) -> IndexClient:
        """The client of the transaction."""
        return next(iter(self.indexes.values())).client

    def _reads(self) -> LiveReads:
        """Return a source outside the attempt, but within its timeout."""
        return LiveReads(self._client, self._client.dispatcher.deadline(self._attempt.time_left()))
