"""Mutants of the online comparison of replica states."""

from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.replica.comparison import Comparison, StateComparison
from aegis_replication._core.replica.effects import Effects
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead


def _digest_past_wanted_index(
    advance: Any, comparison: StateComparison, applied: LogIndex, now_ms: float, effects: Effects, *, is_whole: bool
) -> None:
    if comparison.has_work(applied):
        applied = comparison.requested_index
    advance(comparison, applied, now_ms, effects, is_whole=is_whole)


def _ignore_digest_mismatch(
    ended: Comparison, members: frozenset[NodeId], before: dict[NodeId, LogIndex]
) -> dict[NodeId, LogIndex]:
    return before


COMPARISON_MUTANTS = (
    Mutant(
        "state_compared_late",
        "a replica that has gone past the entry where states are compared digests what it holds now",
        (around(StateComparison, "advance", _digest_past_wanted_index),),
    ),
    Mutant(
        "difference_overlooked",
        "a leader asks for digests of the state, and takes them for equal",
        (instead(Comparison, "find_differing", _ignore_digest_mismatch),),
    ),
)
