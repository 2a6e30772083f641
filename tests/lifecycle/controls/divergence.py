"""The controls for replicas whose states differ."""

from aegis_replication._core.replica.comparison import Comparison, StateComparison
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import StateKept
from aegis_replication._core.replica.replacement import Replacement
from aegis_replication._server.engines.directories import EngineDirectories
from aegis_replication.simulation.mutants.mutant import instead
from tests.lifecycle.controls.control import Control, off
from tests.lifecycle.plan import ENGINES
from tests.lifecycle.procedures.divergence import ALARM_STAYS, CHOICE_OBEYED, COPY_KEPT, REPAIRED


def _pretend_to_keep(replacement: Replacement, effects: Effects) -> None:
    replacement.on_kept(StateKept(replacement._raft.group))


def _outvote_followers(comparison: Comparison, members: frozenset[str]) -> frozenset[str]:
    return comparison.asked


CONTROLS = {
    "nobody_is_outvoted": Control(
        [off(Comparison, "find_outvoted", frozenset())], REPAIRED, "keys", "outvote_replica", founders=3
    ),
    "outvoted_keys_are_not_kept": Control(
        [instead(Replacement, "_keep", _pretend_to_keep)], COPY_KEPT, "keys", "outvote_replica", founders=3
    ),
    "outvoted_files_are_not_kept": Control(
        [off(EngineDirectories, "set_aside")],
        COPY_KEPT,
        "keys",
        "outvote_replica",
        founders=3,
        state_machine=ENGINES[2],
    ),
    "leader_wins_without_a_majority": Control(
        [instead(Comparison, "find_outvoted", _outvote_followers)], ALARM_STAYS, "keys", "choose_copy", founders=3
    ),
    "chosen_copy_is_ignored": Control(
        [off(StateComparison, "choose")], CHOICE_OBEYED, "keys", "choose_copy", founders=3
    ),
}
