"""Mutants of the online comparison of replica states."""

from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.replica.comparison import Comparison, StateComparison
from aegis_replication._core.replica.effects import Effects
from aegis_replication.simulation.mutants.mutant import MutantGroup

bugs = MutantGroup()


@bugs.around(StateComparison, "advance")
def state_compared_late(
    advance: Any, comparison: StateComparison, applied: LogIndex, now_ms: float, effects: Effects, *, is_whole: bool
) -> None:
    """A replica that has gone past the entry where states are compared digests what it holds now."""
    if comparison.has_work(applied):
        applied = comparison.requested_index
    advance(comparison, applied, now_ms, effects, is_whole=is_whole)


@bugs.instead(Comparison, "find_differing")
def difference_overlooked(
    ended: Comparison, members: frozenset[NodeId], before: dict[NodeId, LogIndex]
) -> dict[NodeId, LogIndex]:
    """A leader asks for digests of the state, and takes them for equal."""
    return before
