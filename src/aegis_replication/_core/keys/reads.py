"""The reads of keys. They may wait for a lock, for a change or for the disk."""

from collections.abc import Sequence
from typing import Any, Final

from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.keys.cold_reads import ColdReads
from aegis_replication._core.keys.watches import REVIEWED_RESULTS, Watches
from aegis_replication._core.protocol.replies import Caller
from aegis_replication._core.replica.reads import PARKED, Query, Reads
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication._core.transactions.lock_waits import LockWaits
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication.state_machine._persistent import PersistentStore
from aegis_replication.state_machine.base import Machine

_SCANNED_ROW_BYTES: Final = 8
"""The charge against the turn's budget for each history row that a query scans."""


class KeyReads(Reads):
    """The reads of a group that holds keys."""

    def __init__(
        self,
        raft: Raft,
        machine: Machine,
        limits: ReplicaLimits,
        store: PersistentStore | None,
        waits: LockWaits | None = None,
        watches: Watches | None = None,
    ) -> None:
        super().__init__(raft, machine, limits, store)
        self._waits, self._watches = waits, watches
        self._reviewed_types = REVIEWED_RESULTS
        self._any_age_prefix = b"" if waits is None else IGNORING_LOCKS
        self._cold = None if store is None else ColdReads(raft.group, store)
        self._defer = None if self._cold is None else self._cold.defer

    def _review(self, caller: Caller, body: bytes, until_ms: float, result: Any) -> tuple[Any, int]:
        """Return what the caller is sent for `result`, or PARKED; and the extra charge against the turn's budget."""
        if self._waits is not None and is_locked(result) and self._waits.queue_read(caller, body, until_ms):
            return PARKED, 0
        if self._watches is None:
            return result, 0
        result = self._watches.complete_or_park(caller, body, result)
        return result, _SCANNED_ROW_BYTES * self._watches.take_scanned_rows()

    def confirm_late(self, queries: Sequence[Query]) -> None:
        """Ask a majority to confirm the leader before `queries` are answered.

        Do the same for all waiting polls, which may have trusted the same outdated reading of the clock.
        """
        super().confirm_late([*queries, *(self._watches.polls.take_all() if self._watches else ())])

    def on_rows_loaded(self, ticket: int) -> None:
        """Queue the reads that have waited for the disk, unless they were dropped meanwhile."""
        if self._cold is not None and ticket in self._cold.waiting:
            self._requeue(*self._cold.waiting.pop(ticket))

    def drop_all(self) -> list[Caller]:
        """Remove all reads, parked polls included, and return their callers."""
        callers = super().drop_all()
        for queries in [] if self._cold is None else self._cold.take_all():
            callers += self._forget(queries)
        return callers + ([] if self._watches is None else self._watches.drop_all())
