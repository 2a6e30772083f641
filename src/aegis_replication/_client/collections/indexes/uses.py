"""What a transaction has assumed about an index, and how its commit validates that."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, cast

from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.marked import MarkedRecords
from aegis_replication._client.collections.indexes.registry import MarkSet
from aegis_replication._client.collections.indexes.statuses import learn_status, status_key_beside
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import Conflict
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import MARKED, TOKEN_BYTES, CheckMarks, state_of
from aegis_replication.state_machine.message import Span, contains, prefix_end

_RENEWALS_MAX: Final = 4


class IndexUse:
    """One index in one attempt of a transaction.

    The commit depends on the status key, and after a lookup on the marks. A change of these alone is no conflict: a
    repair causes one, and so does any bypassing write. The commit is sent again unless a marked record matches.
    """

    def __init__(self, indexes: IndexSet, index: StoredIndex, status_key: bytes) -> None:
        self._indexes, self._index, self.status_key = indexes, index, status_key
        # The ranges of the index that were looked up, each with the marked keys that all its lookups have included.
        self.spans: dict[Span, set[bytes]] = {}
        self._renewals = 0
        self._checks: list[CheckMarks] = []  # that no record was marked after the first lookup
        # For writes: the unique entries that they take, and the keys of the marked records by their entries, if read.
        self.taken: set[bytes] = set()
        self.marked: Mapping[bytes, list[bytes]] | None = None
        self._is_read_again = False  # whether the commit reads the marked records again

    @classmethod
    def of(cls, tx: Transaction, indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes] = ()) -> "IndexUse":
        """Return the use of `index` in `tx`. The first call chooses a status key beside `keys`."""
        uses = tx._index_upkeep().indexes
        if index.base not in uses:
            uses[index.base] = cls(indexes, index, status_key_beside(indexes, index, keys))
        return cast("IndexUse", uses[index.base])

    def records(self, tx: Transaction) -> MarkedRecords:
        """Return a reader of the marked records, outside `tx` but within its timeout."""
        client = self._indexes.client
        return MarkedRecords(self._index, LiveReads(client, client._deadline(tx._time_left())))

    async def marks_for_lookup(self, tx: Transaction) -> MarkSet:
        """Return the marks. The commit notices if another record is marked after the first such call."""
        marks = await (records := self.records(tx)).marks()
        self._checks = self._checks or records.registry.checks_of(marks)
        return marks

    async def read_marked(self, tx: Transaction, *, again_at_commit: bool) -> None:
        """Fill `marked`. A commit doesn't depend on the marks themselves, or every bypassing write would abort it."""
        self.marked = await self._marked_for_writes(tx)
        self._is_read_again |= again_at_commit

    async def _marked_for_writes(self, tx: Transaction) -> Mapping[bytes, list[bytes]]:
        """Return the marked keys by their entries. Raises Conflict if the index was dropped meanwhile."""
        records = self.records(tx)
        marks = await records.registry.read(records.reads.timeout)
        if marks is None:
            [status] = await records.reads.get_many([self.status_key])
            if status != tx._read.get(self.status_key):
                raise Conflict(self.status_key, f"{self._index} was dropped during this transaction")
            if status is None:  # the commit has already adapted to the drop
                return {}
        return await records.keys_by_entry(marks)

    async def checks(self, tx: Transaction) -> Sequence[CheckMarks]:
        """Return the checks of the lookups. Raises Conflict if a bypassing write has stored a taken value."""
        if self._is_read_again and self.taken and tx._written:
            marked = await self._marked_for_writes(tx)
            for entry in self.taken & marked.keys():
                for key in marked[entry]:
                    if key not in tx._written and key not in (self.marked or {}).get(entry, ()):
                        raise Conflict(key)
        return self._checks

    async def renew(self, tx: Transaction) -> KeyValue | None:
        """Return the current status, and adapt the checks to it. Raises Conflict if a lookup's result has changed."""
        records, before = self.records(tx), tx._read[self.status_key]
        [status] = await records.reads.get_many([self.status_key])
        learn_status(self._indexes, self._index, status)
        if self.spans and not (status and before and status.value[:TOKEN_BYTES] == before.value[:TOKEN_BYTES]):
            raise Conflict(self.status_key, f"{self._index} was dropped since this transaction's lookup")
        if status is not None and state_of(status.value) == MARKED:
            self._is_read_again = True
            if self.spans:
                await self._renew_checks(tx, records)
        else:
            self._checks = []  # a sealed status stands for them
        return status

    async def _renew_checks(self, tx: Transaction, records: MarkedRecords) -> None:
        """Raise Conflict if a marked record matches a lookup that didn't include it. Otherwise accept these marks."""
        marks, prefix = await records.marks(), self._index.schema.prefix
        self._renewals += 1
        if self._renewals > _RENEWALS_MAX:
            tx._ranges.scanned.append((prefix, prefix_end(prefix)))  # the next attempt makes those writers wait
            raise Conflict(prefix, f"writers kept bypassing {self._index} during this transaction's commit")
        for entry, keys in (await records.keys_by_entry(marks)).items():
            for span, included in self.spans.items():
                if contains(span, entry) and (missed := {*keys} - included):
                    raise Conflict(min(missed))
        self._checks = records.registry.checks_of(marks)
