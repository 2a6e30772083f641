"""Building, checking and dropping indexes, in short transactions that run beside the writers."""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from secrets import token_bytes
from typing import Any, Final, Literal, NamedTuple

from aegis_replication._client.collections.indexes.cleanup import STEP_ENTRIES, confirm_stale, find_stale
from aegis_replication._client.collections.indexes.layout import EXPIRING, IndexSet, StoredIndex
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import InvalidArgument, InvalidValue, LimitExceeded, UniqueViolation
from aegis_replication.state_machine.commands import prefix_end

STEP_RECORDS: Final = 1_000
LISTED_MAX: Final = 1_000


class IndexProgress(NamedTuple):
    """The progress of a call on one index: it has handled `done` keys of about `total`."""

    name: str  # such as "unique email:str"
    phase: Literal["records", "entries"]
    done: int
    total: int


@dataclass
class IndexReport:
    """The problems that `check_indexes` has found, whether or not it has repaired them.

    The report is truthy if there were none but stale entries.
    `duplicates` and `invalid` hold an error for each of the first 1,000 such records, which you must change yourself.
    """

    missing: int = 0  # entries that records lack, so that lookups don't find them
    stale: int = 0  # entries without a matching record, which only take space
    duplicates: list[UniqueViolation] = field(default_factory=list)
    invalid: list[InvalidValue] = field(default_factory=list)
    unbuilt: list[str] = field(default_factory=list)  # the names of indexes that were skipped

    def __bool__(self) -> bool:
        """Return whether all indexes were built and complete, and all records were valid and unique."""
        return not (self.missing or self.duplicates or self.invalid or self.unbuilt)


class Maintenance:
    """One build, check or drop. The caller takes its steps, so that its `progress` runs in the caller's thread."""

    def __init__(
        self,
        indexes: IndexSet,
        work: Callable[["Maintenance"], AsyncIterator[IndexProgress]],
        progress: Any,
    ) -> None:
        if progress is not None and (not callable(progress) or iscoroutinefunction(progress)):
            raise InvalidArgument(f"progress = {progress!r:.60}: give a plain function, such as print")
        self.progress = progress or (lambda step: None)
        self._indexes, self._client, self._steps = indexes, indexes.client, work(self)
        self._step_size = STEP_RECORDS
        self.report, self.dropped = IndexReport(), list[str]()

    async def step(self) -> IndexProgress | None:
        """Take the next step, and return the progress; None at the end."""
        with self._indexes:
            return await anext(self._steps, None)

    async def build(self) -> AsyncIterator[IndexProgress]:
        """Build each index that isn't ready. Raises InvalidValue at once, and UniqueViolation at the end."""
        for index in self._indexes.declared:
            if await self._client.get(index.ready_keys[0], consistency="quorum"):
                continue
            total, done, known = await self._client.count(prefix=index.schema.prefix), 0, len(self.report.duplicates)
            cursor: bytes | None = b""
            while cursor is not None and len(self.report.duplicates) == known:
                cursor, done = await self._transact(partial(self._build_step, index))
                yield IndexProgress(index.name, "records", done, max(done, total))
            while cursor is not None:  # only to list the other duplicates; the next build resumes before the first one
                cursor, count = await self._transact(partial(self._visit, index, cursor, True))
                yield IndexProgress(index.name, "records", done := done + count, max(done, total))
        if duplicates := self.report.duplicates:
            first = duplicates[0]
            first.duplicates = tuple((each.key, each.other_key) for each in duplicates)
            first.args = (f"{first}, then build again. The error's `duplicates` lists {len(duplicates):,} such pairs",)
            raise first

    async def check(self, repair: bool) -> AsyncIterator[IndexProgress]:
        """Compare the records of each built index with its entries, in both directions."""
        client = self._client
        for index in self._indexes.declared:
            if not await client.get(index.ready_keys[0], consistency="quorum"):
                self.report.unbuilt.append(index.name)
                continue
            total, done = await client.count(prefix=index.schema.prefix), 0
            cursor: bytes | None = b""
            while cursor is not None:
                cursor, count = await self._transact(partial(self._visit, index, cursor, repair))
                yield IndexProgress(index.name, "records", done := done + count, max(done, total))
            total, done, cursor = await client.count(prefix=index.entries), 0, b""
            while cursor is not None:
                page = await client.list(prefix=index.entries, cursor=cursor, limit=STEP_ENTRIES)
                suspects, cursor = await find_stale(client, index, page.items), page.cursor
                self.report.stale += await confirm_stale(client, index, suspects, remove=repair)
                yield IndexProgress(index.name, "entries", done := done + len(page.items), max(done, total))

    async def drop(self) -> AsyncIterator[IndexProgress]:
        """Remove all keys of the stored indexes that aren't declared."""
        root, declared = self._indexes.root, {index.name for index in self._indexes.declared}
        start = root
        while items := (await self._client.list(start=start, end=root + b"\xff", limit=1)).items:
            name = items[0].key[len(root) :].partition(b"\0")[0]
            base, start, text = root + name + b"\0", root + name + b"\1", name.decode(errors="replace")
            if text not in declared:
                total, done = await self._client.count(prefix=base), 0
                while count := await self._client.transact(partial(_drop_step, base, not done)):
                    yield IndexProgress(text, "entries", done := done + count, max(done, total))
                self.dropped.append(text)

    async def _transact(self, step: Callable[[IndexReport, Transaction], Awaitable[Any]]) -> Any:
        """Commit `step`, add its findings to the report, and return its result. Too large a step is halved."""

        async def attempt(tx: Transaction) -> tuple[IndexReport, Any]:
            """Run the step with an empty report."""
            return (found := IndexReport()), await step(found, tx)

        try:
            found, result = await self._client.transact(attempt)
        except LimitExceeded:
            if self._step_size == 1:
                raise
            self._step_size //= 2
            return await self._transact(step)
        report = self.report
        report.missing += found.missing
        report.duplicates += found.duplicates[: max(LISTED_MAX - len(report.duplicates), 0)]
        report.invalid = [*{each.key: each for each in report.invalid + found.invalid}.values()][:LISTED_MAX]
        return result

    async def _build_step(self, index: StoredIndex, found: IndexReport, tx: Transaction) -> tuple[bytes | None, int]:
        """Index the records at the stored position. Return the next position, and the number of records before it."""
        state, ready = await tx.get_many([index.build_key, index.ready_keys[0]])
        done, _, position = (state.value if state else b"0 ").partition(b" ")
        if ready:  # another builder has finished
            return None, int(done)
        cursor, count = await self._visit(index, position, True, found, tx)
        if found.invalid:
            raise found.invalid[0]
        if not found.duplicates and cursor is not None:
            await tx.put(index.build_key, b"%d %s" % (int(done) + count, cursor))
        elif not found.duplicates:
            token = token_bytes(8)
            await tx.delete(index.build_key)
            for key in index.ready_keys:
                await tx.put(key, token)
        return cursor, int(done) + count

    async def _visit(
        self, index: StoredIndex, cursor: bytes, repair: bool, found: IndexReport, tx: Transaction
    ) -> tuple[bytes | None, int]:
        """Check the entries of one page of records. Return the next cursor, and the number of records."""
        page, wanted = await tx.list(prefix=index.schema.prefix, cursor=cursor, limit=self._step_size), []
        for each in page.items:
            try:
                wanted.append((each.key, index.entry_of(each.key, index.schema.entry(each).value)[0]))
            except InvalidValue as error:
                found.invalid.append(error)
        stored = await tx.get_many([entry for _, entry in wanted])
        foreign = [held for (key, _), held in zip(wanted, stored, strict=True) if held and index.owner_of(held) != key]
        stale, versions = {*await find_stale(tx, index, foreign)}, {each.key: each.version for each in page.items}
        for held in stored:  # a record that was rewritten without its expiring entry may outlive that entry
            if held and held.value[:1] == EXPIRING and versions.get(index.owner_of(held), held.version) != held.version:
                stale.add(held.key)
        owners = {held.key: index.owner_of(held) for held in stored if held and held.key not in stale}
        for key, entry in wanted:
            if entry not in owners:
                owners[entry], found.missing = key, found.missing + 1
                if repair:
                    await tx.put(entry, index.value_of(key))
            elif owners[entry] != key:
                found.duplicates.append(index.violation(key, owners[entry], "change or delete one of them"))
        return page.cursor, len(page.items)


async def _drop_step(base: bytes, is_first: bool, tx: Transaction) -> int:
    """Remove the first keys of an index, and return their number. Remove none if a new build has begun meanwhile.

    The ready keys and the build's position sort before the entries, so the first step removes them.
    """
    if not is_first and any(await tx.get_many([base + b"0", base + b"build"])):
        return 0
    page = await tx.list(prefix=base, limit=STEP_RECORDS)
    return await tx.delete_range(start=base, end=page.cursor or prefix_end(base)) if page.items else 0
