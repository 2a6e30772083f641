"""An upper bound on the staleness of a replica's applied state, based on the local clock (thesis §6.4).

A proof states that every write acknowledged before `since_ms` is in the entries up to `index`. It is the read index of
a read that started at `since_ms`, and remains true forever.
"""

from collections import deque
from typing import Final

from aegis_replication._base.ids import LogIndex, Term
from aegis_replication._core.consensus.leader_lease import CLOCK_DRIFT_MAX, NEVER
from aegis_replication.log import EntryId

_PROOFS_MAX: Final = 64
"""How many proofs wait for their entries to be applied; older ones are dropped."""


class Freshness:
    """The freshness proofs of one replica that no other proof supersedes."""

    def __init__(self, started_at: LogIndex) -> None:
        self._last_index_at_start = started_at  # where the log ended when this process began
        # The first leader of this process: its term, and how far it had committed then.
        self._first_leader: tuple[Term, LogIndex] | None = None
        # Proofs whose entries aren't applied yet, oldest first, both fields rising: (since_ms, index).
        self._proofs: deque[tuple[float, LogIndex]] = deque(maxlen=_PROOFS_MAX)
        # `since_ms` of the best proof whose entries are applied.
        self._applied_since_ms = NEVER

    def add_proof(self, since_ms: float, index: LogIndex) -> None:
        """Add a proof that the entries up to `index` contain every write acknowledged before `since_ms`.

        A proof is ignored unless `since_ms` is later than that of all earlier proofs.
        """
        proofs = self._proofs
        if since_ms <= (proofs[-1][0] if proofs else self._applied_since_ms):
            return
        if proofs and proofs[-1][1] >= index:
            proofs[-1] = (since_ms, proofs[-1][1])
        else:
            proofs.append((since_ms, index))

    def until_ms(self, age_ms: float, applied: LogIndex) -> float:
        """Return the time until which the state at `applied` is at most `age_ms` stale.

        The local clock measures the age. A slow clock would make the state look more recent than it is, so `age_ms` is
        reduced by the largest permitted drift.
        """
        proofs = self._proofs
        while proofs and proofs[0][1] <= applied:
            self._applied_since_ms = proofs.popleft()[0]
        return self._applied_since_ms + age_ms * (1 - CLOCK_DRIFT_MAX)

    def on_leader(self, term: Term, committed: LogIndex) -> None:
        """Record the term and commit index of the first leader that this process sees. Later calls are ignored."""
        if self._first_leader is None:
            self._first_leader = (term, committed)

    def may_serve_stale(self, applied: EntryId) -> bool:
        """Return whether the state at `applied` may serve reads that accept any committed state.

        A restarted replica begins at its last snapshot, which is older than the state that it served before. A new
        member begins with an almost empty log. Both wait until they have applied their log as of the start, the first
        leader's commit index, and an entry of that leader's term, which follows all earlier committed entries.
        """
        if self._first_leader is None:
            return False
        term, committed = self._first_leader
        return applied.index >= max(self._last_index_at_start, committed) and applied.term >= term
