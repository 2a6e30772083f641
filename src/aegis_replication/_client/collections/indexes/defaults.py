"""The check that an index lists the records that lack an indexed field under this class's default.

`defaults_key` lists the defaults for which that holds. A client that doesn't find its own there reads the records, and
adds them. Whatever indexes such a record, or takes an entry from it, withdraws all others. A running client notices
that by the new status.

A class that stores such records *claims* the key instead, once for all of its writes, which are conditional on that.
Another class revokes the claim before it reads the records, so the next such write must claim again, with a new status.

The defaults include the present result of each factory that some record takes; see `factories`.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from aegis_replication._client.collections.indexes.cleanup import finish_later, run_shared
from aegis_replication._client.collections.indexes.doubts import may_take_default
from aegis_replication._client.collections.indexes.factories import VARYING, Results, are_current, joined, results_for
from aegis_replication._client.collections.indexes.findings import examine
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.recorded_defaults import (
    claim_presumed,
    claimed_results,
    is_claim,
    item_of,
    recorded_in,
    recorded_results,
)
from aegis_replication._client.collections.indexes.registry import Registry
from aegis_replication._client.collections.indexes.sources import IndexClient, LiveReads, Source
from aegis_replication._client.indexed_ranges import KnownDefaults
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication.errors import DiskFull, IndexNotReady, PermissionDenied
from aegis_replication.state_machine.commands import Condition, KeyValue, Put
from aegis_replication.state_machine.index_commands import TOKEN_BYTES, has_seal
from aegis_replication.state_machine.message import contains

STEP_RECORDS: Final = 1_000
RECORDED_MAX: Final = 8

_FACTORY_ADVICE: Final = "put each such record again, or give the field a constant default and repair the index"


class DefaultsCheck:
    """The check of one built index for its class. All collections of the client with these defaults share `known`."""

    def __init__(self, client: IndexClient, index: StoredIndex) -> None:
        self._client, self._index, self._reads = client, index, LiveReads(client)
        known = index.known.defaults
        self.known = known.get(index.defaults) or known.setdefault(index.defaults, KnownDefaults())
        self._marked: list[bytes] = []  # the keys of the unlisted records that the current run has found marked
        self._results: Results = {}  # of the factories that the records of the current run take

    def has_passed(self, status: bytes | None) -> bool:
        """Return whether the check is known to pass at `status`. One without a seal recurs, and so proves nothing."""
        known = self.known
        is_same = known.status == status and has_seal(status)
        return is_same and (not known.results or are_current(self._index, known.results))

    @property
    def _registry(self) -> Registry:
        """The registry of the index, which most calls don't need."""
        return Registry(self._client.dispatcher, self._index.schema.prefix, self._index.name.encode())

    async def require(self, status: bytes, timeout: float | None) -> None:
        """Raise IndexNotReady unless the check passes within `timeout`. The index has been seen with `status`."""
        index, known = self._index, self.known
        if self.has_passed(status):
            return
        deadline = self._client.dispatcher.deadline(timeout)
        stored = await LiveReads(self._client, deadline).get(index.defaults_key)
        if (results := self._passing_results(status, stored)) is not None and not known.marked:
            known.status, known.results = status, results
            return
        # Concurrent calls share the check, and it outlasts their timeouts.
        for _ in range(2):  # the first check may have begun before the index had `status`
            if not await run_shared(self._client, (index.base, index.defaults), self._run_for_calls, deadline):
                self._client.dispatcher.exchange.check_usable()
                raise IndexNotReady(
                    f"{index} is still being checked for records that lack an indexed field: try again, or call "
                    "build_indexes(), which completes the check for all programs with the same defaults"
                )
            if known.error:
                raise known.error.with_traceback(None)
            if self.has_passed(status):
                return
        self._require_current(known.results)

    async def require_in(self, view: Snapshot, status: bytes) -> None:
        """Raise IndexNotReady unless the check passes in `view`, where the index has `status`."""
        index, known = self._index, self.known
        if (results := known.views.get(view)) is not None and are_current(index, results):
            return
        stored = await view.get(index.defaults_key)
        if (results := recorded_results(index, stored)) is None and self._has_checked_before(view, status, stored):
            results = known.checked_results
        if results is None:
            current = await self._reads.get_many([index.status_keys[0], index.defaults_key])
            if current[0] and _stamp(current[0].value, current[1]) == _stamp(status, stored):
                await self.require(status, None)  # this spares later snapshots their scans, if the user may write
            self._results = {}
            cursor: bytes | None = index.records[0]  # a record may have been repaired or replaced since the snapshot
            while cursor is not None:
                _, cursor = await self._scan(view, cursor, None)
            self._require_current(results := self._results)
        known.views[view] = results

    def _has_checked_before(self, view: Snapshot, status: bytes, stored: KeyValue | None) -> bool:
        """Return whether this client's last check still holds, and had ended when `view` was taken."""
        known, taken = self.known, view._revisions()
        if not self._has_checked(status, stored) or known.marked or known.revisions is None:
            return False
        return all(taken.get(shard, -1) >= revision for shard, revision in known.revisions.items())

    async def run(self, *, records_later: bool = False) -> AsyncIterator[tuple[int, int]]:
        """Check the records if necessary, and yield (done, total). Raises IndexNotReady at the first unlisted one."""
        index, known = self._index, self.known
        status, stored = await self._reads.get_many([index.status_keys[0], index.defaults_key])
        if status is None:
            return
        passing = self._passing_results(status.value, stored)
        self._marked, self._results = [], passing or {}
        if passing is None:
            start, end = index.records
            if known.refused is not None:  # so that a refused program doesn't read all records for each call
                await self._require_listed(self._reads, await self._reads.get_many([known.refused]))
            if (claimed := claimed_results(index, stored)) is not None:  # its writers continue during the check
                self._results = joined([self._results, claimed])
            elif stored and is_claim(stored):
                stored = await self._revoke(stored)
            total, done = await self._reads.count(start=start, end=end), 0
            end = await self._reads.end_of_keys(start=start, end=end)  # ascending keys could outrun the check
            cursor: bytes | None = start
            while cursor is not None:
                count, cursor = await self._scan(self._reads, cursor, end)
                yield (done := done + count), max(done, total)
            marks = await self._registry.read()
            self._require_current(self._results)
            known.checked, known.revisions = _stamp(status.value, stored), marks.revisions if marks else None
            known.checked_results = self._results
        elif known.marked:  # a repair by another class may have cleared their marks
            await self._require_listed(self._reads, await self._reads.get_many(known.marked))
        known.status, known.refused, known.marked = status.value, None, [*self._marked]
        known.results = self._results
        if recorded_results(index, stored) is None and not known.marked:
            items = [*recorded_in(stored), item_of(index, self._results)][-RECORDED_MAX:]
            record = partial(self._record, items, status.value, stored)
            if records_later:  # a lookup must not wait for a write
                finish_later(self._client, index.defaults_key, record)
            else:
                with suppress(PermissionDenied, DiskFull):
                    await record()

    def _passing_results(self, status: bytes, stored: KeyValue | None) -> Results | None:
        """Return the results with which any client has recorded these defaults, or this one has checked them since."""
        recorded = recorded_results(self._index, stored)
        return self.known.checked_results if recorded is None and self._has_checked(status, stored) else recorded

    def _has_checked(self, status: bytes, stored: KeyValue | None) -> bool:
        """Return whether this client's last check holds for `status`, `stored` and the factories' present results."""
        return self.known.checked == _stamp(status, stored) and are_current(self._index, self.known.checked_results)

    def _require_current(self, results: Results) -> None:
        """Raise IndexNotReady if a factory no longer gives the result for which the records were checked."""
        if not are_current(self._index, results):
            problem = "can't list the records that get a field from a default_factory whose result changes"
            raise IndexNotReady(f"{self._index} {problem}: {_FACTORY_ADVICE}")

    async def _revoke(self, claim: KeyValue) -> KeyValue | None:
        """End another class's claim, and return the new item of `defaults_key`. Raises IndexNotReady if that fails."""
        key, value = claim.key, b" ".join(recorded_in(claim))
        with suppress(PermissionDenied, DiskFull):
            await self._registry.write([Put(key, value)], [Condition(key, None, claim.version)])
        if (stored := await self._reads.get(key)) and is_claim(stored):
            raise IndexNotReady(
                f"{self._index} may list records under another program's default of a field that they lack: once all "
                "programs have the same default, call check_indexes(repair=True) as a user who may write"
            )
        return stored

    async def _run_for_calls(self) -> None:
        """Take all steps, and leave an error for the calls that wait."""
        try:
            async for _ in self.run(records_later=True):
                pass
        except Exception as error:  # the program's codec may raise any
            self.known.error = error
        else:  # not before, because the calls that have waited for the last check may not have resumed yet
            self.known.error = None

    async def _scan(self, source: Source, start: bytes, end: bytes | None) -> tuple[int, bytes | None]:
        """Check one page of records. Return its length, and where to continue."""
        page = await source.list(start=start, end=end or self._index.records[1], limit=STEP_RECORDS)
        await self._require_listed(source, page.items)
        return len(page.items), page.cursor

    async def _require_listed(self, source: Source, records: Sequence[KeyValue | None]) -> None:
        """Raise IndexNotReady if one of `records` lacks an indexed field, and has neither its entry nor a mark.

        A repair adds the entry before it clears the mark, so the entries are read again after the marks.
        """
        index = self._index
        lacking = [each for each in records if each and may_take_default(index, each.value)]
        results = {each.key: results_for(index, each) for each in lacking}
        if varying := next((each for each in lacking if VARYING in results[each.key].values()), None):
            problem = "can't list key {}, which gets a field from its default_factory, whose result changes"
            self._refuse(source, varying, problem, _FACTORY_ADVICE)
        self._results = joined([self._results, *results.values()])
        if not (suspects := await self._unlisted(source, lacking)):
            return
        if marks := await self._registry.read(since=source._revisions() if isinstance(source, Snapshot) else None):
            keys, span = {*marks.keys}, marks.span
            marked = {each.key for each in suspects if each.key in keys or (span and contains(span, each.key))}
            self._marked += marked
            suspects = [each for each in suspects if each.key not in marked]
        if not (suspects := await self._unlisted(source, suspects)):
            return
        status, *current = await source.get_many([index.status_keys[0], *[each.key for each in suspects]])
        for before, now in zip(suspects, current, strict=True):
            if status and now and now.version == before.version:
                if results[now.key]:
                    advice = "put each such record again, or call check_indexes(repair=True) if the new result is final"
                    self._refuse(source, now, "lists key {} under a former result of its default_factory", advice)
                advice = "restore that default, or call check_indexes(repair=True) once all programs have the new one"
                self._refuse(source, now, "lists key {} under a former default of a field that it lacks", advice)

    def _refuse(self, source: Source, record: KeyValue, problem: str, advice: str) -> NoReturn:
        """Raise IndexNotReady because of `record`, whose key goes into `problem`."""
        self.known.refused, key = record.key, f"{self._index.schema.short_key(record.key)!r:.200}"
        then = ". Then take a new snapshot" * isinstance(source, Snapshot)
        raise IndexNotReady(f"{self._index} {problem.format(key)}: {advice}{then}")

    async def _unlisted(self, source: Source, records: list[KeyValue]) -> list[KeyValue]:
        """Return those of `records` that are valid, and have no entry."""
        found = await examine(source, self._index, records)
        return [each for each in records if each.key in found.missing or each.key in found.duplicates]

    async def _record(self, recorded: list[bytes], status: bytes, stored: KeyValue | None) -> None:
        """Store `recorded`, unless the index was dropped or `stored` was replaced during the check."""
        index = self._index
        current = await self._reads.get(index.status_keys[0])
        if current and current.value[:TOKEN_BYTES] == status[:TOKEN_BYTES]:
            version = stored.version if stored else 0
            unchanged = [Condition(current.key, current.value), Condition(index.defaults_key, None, version)]
            await self._registry.write([Put(index.defaults_key, b" ".join(recorded))], unchanged)


def presumed_claim(client: IndexClient, index: StoredIndex, results: Results) -> Condition:
    """Return the condition that this class still has its claim, for a write that lists a record under `results`."""
    return Condition(index.defaults_key, claim_presumed(index, DefaultsCheck(client, index).known.claim, results))


def _stamp(status: bytes, stored: KeyValue | None) -> tuple[bytes, int]:
    """Return what a check remains valid for: one build of the index, and one version of `defaults_key`."""
    return status[:TOKEN_BYTES], stored.version if stored else 0
