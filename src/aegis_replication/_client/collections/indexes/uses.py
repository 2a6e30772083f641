"""The commit hook that validates a transaction's reads of indexes, and the state of each index in one attempt."""

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from aegis_replication._client.collections.indexes.defaults import DefaultsCheck
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.marked import RENEWALS_MAX, MarkedRecords
from aegis_replication._client.collections.indexes.registry import MarkSet
from aegis_replication._client.collections.indexes.sources import LiveReads
from aegis_replication._client.collections.indexes.stale import StaleEntries
from aegis_replication._client.collections.indexes.statuses import await_repairs, learn_status, status_key_beside
from aegis_replication._client.rpc.groups import Write
from aegis_replication._client.transactions.attempt import SENDS_MAX, Attempt, failed_part
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import Conflict, IndexNotReady
from aegis_replication.state_machine.commands import Batch, BatchResult, Condition, KeyValue, Operation
from aegis_replication.state_machine.index_commands import (
    MARKED,
    TOKEN_BYTES,
    CheckMarks,
    FlagStatus,
    Indexed,
    has_seal,
    state_of,
)
from aegis_replication.state_machine.message import Span


class IndexUpkeep:
    """The CommitHook of all indexes in one attempt. It also tells the writes that maintain them from the others."""

    has_writes = False

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._plain_keys = attempt.plain_keys = {*attempt.written}  # that no indexed collection has written last
        self._maintained: dict[bytes, Indexed] = {}  # by the record's key
        self._declarations: set[tuple[bytes, tuple[bytes, ...]]] = set()  # their different prefixes and `names`
        self._uses: dict[bytes, IndexUse] = {}  # by the prefix of the index's keys
        self._used_roots: set[bytes] = set()
        self.claims: dict[StoredIndex, bytes] = {}  # the record for which the attempt claims an index's defaults
        self.stale = StaleEntries(attempt)

    @classmethod
    def of(cls, attempt: Attempt) -> IndexUpkeep:
        """Return the upkeep of `attempt`."""
        return attempt.hook(cls, lambda: cls(attempt))

    async def repair_first(self, indexes: IndexSet) -> None:
        """Before the first read of a collection's entries, wait for their repair, unless conflicts are retried.

        A repair adds entries, so it would abort the transaction later on.
        """
        self.stale.indexes[indexes.root] = indexes
        if not self._attempt.is_retried and indexes.root not in self._used_roots:
            await await_repairs(indexes, self._attempt.time_left())
            self._used_roots.add(indexes.root)

    def use(self, indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes] = ()) -> IndexUse:
        """Return the use of `index`. The first call chooses a status key beside `keys`."""
        if index.base not in self._uses:
            self._uses[index.base] = IndexUse(self._attempt, indexes, index, status_key_beside(indexes, index, keys))
        return self._uses[index.base]

    def note_maintained(self, keys: Iterable[bytes], operation: Indexed | None) -> None:
        """Record that a collection has written `keys`, which are a record and its entries."""
        self._plain_keys.difference_update(keys)
        if operation is not None:
            self._maintained[operation.key] = operation
            self._declarations.add((operation.key[: operation.prefix_bytes], operation.names))

    def bypassed(self, index: StoredIndex) -> list[bytes]:
        """Return the keys of the records that the transaction has written without maintaining `index`."""
        keys, prefix, name = {*self._plain_keys}, index.schema.prefix, index.name.encode()
        if any(name not in names and prefix.startswith(own) for own, names in self._declarations):
            others = [each for each in self._maintained.values() if each.prefix_bytes <= len(prefix)]
            keys.update(each.key for each in others if name not in each.names)
        return sorted(key for key in keys if key.startswith(prefix))

    async def __call__(
        self, write: Write, batch: Batch, /, consistency: str | None, timeout: float | None, *, name: str
    ) -> BatchResult:
        """Send `batch` with the checks of the indexes, and again after each change that is no conflict."""
        attempt, conditions = self._attempt, batch.conditions
        operations = batch.operations + self._statements()
        sends = 0
        while True:
            sends += 1
            sent = Batch((*operations, *[check for use in self._uses.values() for check in use.checks]), conditions)
            result = await self.stale.send(write, sent, consistency, name)
            if result or (use := self._use_of(failed_part(sent, result))) is None:
                return result
            if sends > RENEWALS_MAX:
                use.want_collection()
                if sends >= SENDS_MAX:
                    raise use.overrun()
                await attempt.take_turn()
            attempt.read[use.status_key] = status = await use.renew()
            renewed = Condition(use.status_key, None, status.version if status else 0)
            conditions = tuple([renewed if each.key == use.status_key else each for each in conditions])
            attempt.require_time()

    def _statements(self) -> tuple[Indexed | FlagStatus, ...]:
        """Return the operations that keep the maintained records from being marked; none in a mere validation.

        A claim ends the seal and leaves its record marked, because other classes' lookups watch only for these two.
        """
        if self._attempt.state is not TransactionState.COMMITTING:
            return ()
        written, plain = self._attempt.written, self._plain_keys.union(self.claims.values())
        kept = [each for key, each in self._maintained.items() if written.get(key) is not None and key not in plain]
        return (*kept, *[FlagStatus(key) for index in self.claims for key in index.status_keys])

    def _use_of(self, failed: Condition | Operation) -> IndexUse | None:
        """Return the use whose status or marks the `failed` part of a commit has checked, if any."""
        key = failed.key if isinstance(failed, Condition) else None
        return next((use for use in self._uses.values() if key == use.status_key or failed in use.checks), None)


class IndexUse:
    """One index in one attempt, which has read `status_key`. It follows the protocol of `marked`.

    Taking a unique value counts as a lookup of that value. A change of the status or of the marks alone is no conflict:
    a repair causes one, and so does any bypassing write. The commit is sent again unless a marked record matches.
    """

    def __init__(self, attempt: Attempt, indexes: IndexSet, index: StoredIndex, status_key: bytes) -> None:
        self._attempt, self._indexes, self._index, self.status_key = attempt, indexes, index, status_key
        self.has_lookups = False  # unlike a write, a lookup needs the index to stay built
        self.checks: list[CheckMarks] = []  # that no record is marked after `_marks`
        self._spans: dict[Span, set[bytes]] = {}  # the ranges that were read, with the marked keys that were included
        self._marked = MarkedRecords(index, LiveReads(indexes.client))
        self._marks: MarkSet | None = None
        self.defaults: DefaultsCheck | None = None  # if a read has depended on the defaults

    @property
    def status(self) -> bytes | None:
        """The value of the status key, as the attempt has read it."""
        found = self._attempt.visible(self.status_key)
        return found.value if found else None

    def learn_status(self, status: bytes | None) -> None:
        """Remember `status` for later calls. Only an attempt that can be retried starts a repair."""
        if self._attempt.is_retried:
            learn_status(self._indexes, self._index, status)
        else:
            self._index.known.learn(status)

    async def require_defaults(self, check: DefaultsCheck) -> None:
        """Raise IndexNotReady unless `check` passes. The commit repeats it if the status or the marks have changed."""
        if status := self.status:
            await check.require(status, self._attempt.time_left())
        self.defaults = check

    def needs_marks(self, span: Span) -> bool:
        """Return whether `read_marks` must precede a read of `span`."""
        return self._marks is None and self._index.may_lack(self.status, span)

    async def read_marks(self) -> None:
        """Read the marked records. They stay as they are for all later reads of the attempt."""
        marked, status = MarkedRecords(self._index, self._reads()), self.status
        async with self._unless_dropped():
            marks = await marked.read(status)
        if self._marks is None:  # another task of the transaction may have been faster
            self._marked = marked
            self._accept(marks, status)

    def marked_within(self, span: Span) -> list[bytes]:
        """Return the keys of the marked records that belong in `span`. The caller reads them through the attempt.

        Any other marked record can come to match only with a new mark or a new entry, and the commit notices both.
        """
        return self._marked.keys_within(span)

    def depend_on(self, span: Span, included: Iterable[bytes]) -> None:
        """Make the commit conflict if a marked record belongs in `span`, unless its key was `included` in each read."""
        self._spans[span] = self._spans[span].intersection(included) if span in self._spans else {*included}

    async def renew(self) -> KeyValue | None:
        """Return the current status, and adapt the checks to it. Raises Conflict if a read's result has changed."""
        self._marked.reads = self._reads()
        before, found = self.status, await self._marked.reads.get(self.status_key)
        self.learn_status(status := found.value if found else None)
        if self.has_lookups and (status or b"")[:TOKEN_BYTES] != (before or b"")[:TOKEN_BYTES]:
            raise Conflict(self.status_key, f"{self._index} was dropped since this transaction's lookup")
        self.checks = []
        if self._spans and state_of(status) == MARKED:
            async with self._unless_dropped():
                await self._marked.add(marks := await self._marked.read_marks(newer_than=self._marks))
            spans = self._spans.items()
            if missed := [key for span, included in spans for key in self.marked_within(span) if key not in included]:
                self.want_collection()
                raise Conflict(min(missed))
            self._accept(marks, status)
        if self.defaults and status:
            await self.defaults.require(status, self._attempt.time_left())
        return found

    @asynccontextmanager
    async def _unless_dropped(self) -> AsyncIterator[None]:
        """Raise Conflict if the marks are gone with their index, since a write succeeds without that."""
        try:
            yield
        except IndexNotReady:
            if not self.has_lookups and await self._reads().get(self.status_key) is None:
                raise Conflict(self.status_key, f"{self._index} was dropped during this transaction") from None
            raise

    def want_collection(self) -> None:
        """Add all records to the attempt's next reservation, so that bypassing writers wait."""
        self._attempt.ranges.scanned.append(self._index.records)

    def overrun(self) -> Conflict:
        """Return the error of a commit that has found newer marks each time."""
        why = f"writers kept bypassing {self._index} during this transaction's commit"
        return Conflict(self._index.schema.prefix, why)

    def _accept(self, marks: MarkSet, status: bytes | None) -> None:
        """Make the commit check that no mark is newer than `marks`. The condition on a sealed status does that."""
        self._marks, self.checks = marks, [] if has_seal(status) else self._marked.registry.checks_of(marks)

    def _reads(self) -> LiveReads:
        """Return a source outside the attempt, but within its timeout."""
        client = self._indexes.client
        return LiveReads(client, client.dispatcher.deadline(self._attempt.time_left()))
