"""What a transaction has assumed about an index, and how its commit validates that."""

from collections.abc import Iterable, Mapping, Sequence
from typing import cast

from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.marked import MarkedRecords
from aegis_replication._client.collections.indexes.registry import MarkSet
from aegis_replication._client.collections.indexes.statuses import learn_status, status_key_beside
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import Conflict
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import MARKED, TOKEN_BYTES, CheckMarks, state_of


class IndexUse:
    """One index in one attempt of a transaction.

    The commit depends on the status key. A change of that alone is no conflict: the transaction's own bypassing write
    causes one, and so does a repair. The commit is then sent again, with checks of the marks.
    """

    def __init__(self, indexes: IndexSet, index: StoredIndex, status_key: bytes) -> None:
        self._indexes, self._index, self.status_key = indexes, index, status_key
        self.has_lookups = False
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
        """Return the marks. The commit fails if another record is marked after the first such call."""
        marks = await (records := self.records(tx)).marks()
        self._checks = self._checks or records.registry.checks_of(marks)
        return marks

    async def read_marked(self, tx: Transaction, *, again_at_commit: bool) -> None:
        """Fill `marked`. A commit doesn't depend on the marks themselves, or every bypassing write would abort it."""
        self.marked = await self.records(tx).keys_by_entry()
        self._is_read_again |= again_at_commit

    async def checks(self, tx: Transaction) -> Sequence[CheckMarks]:
        """Return the checks of the lookups. Raises Conflict if a bypassing write has stored a taken value."""
        if self._is_read_again and self.taken and tx._written:
            marked = await self.records(tx).keys_by_entry()
            for entry in self.taken & marked.keys():
                for key in marked[entry]:
                    if key not in tx._written and key not in (self.marked or {}).get(entry, ()):
                        raise Conflict(key)
        return self._checks

    async def renew(self, tx: Transaction) -> KeyValue | None:
        """Return the current status, and adapt the checks to it. Raises Conflict if a lookup's index was dropped."""
        records, before = self.records(tx), tx._read[self.status_key]
        [status] = await records.reads.get_many([self.status_key])
        learn_status(self._indexes, self._index, status)
        if self.has_lookups and not (status and before and status.value[:TOKEN_BYTES] == before.value[:TOKEN_BYTES]):
            raise Conflict(self.status_key, f"{self._index} was dropped since this transaction's lookup")
        if status is not None and state_of(status.value) == MARKED:
            self._is_read_again = True
            if self.has_lookups and not self._checks:  # the lookups have assumed that there are no marks
                self._checks = records.registry.checks_of(await records.marks(), sequence=0)
        return status
