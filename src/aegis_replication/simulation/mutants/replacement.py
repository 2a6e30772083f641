"""Mutants of the steps by which a replica whose state differs, or whose files or replay fail, gets a state."""

from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus import internal
from aegis_replication._core.keys.services import KeyServices
from aegis_replication._core.replica.comparison import Comparison, StateComparison
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import StateKept
from aegis_replication._core.replica.healing import Healing
from aegis_replication._core.replica.lending import Lending
from aegis_replication._core.replica.replacement import Replacement
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead, replaced

bugs = MutantGroup(scenario="altered-state")

bugs.add(
    "verdict_not_stored",
    "a restart forgets that the replica's state differs",
    instead(internal, "store_verdict", lambda raft, verdict: None),
)

bugs.add(
    "differing_replica_answers",
    "a replica whose state differs still answers clients",
    instead(Replacement, "is_fenced", False),
)

bugs.add(
    "watch_outlives_repair",
    "a watch continues from a revision of a replica whose state has differed",
    instead(KeyServices, "_lift_after_repair", lambda services: False),
)


@bugs.instead(Replacement, "_keep")
def outvoted_state_not_kept(replacement: Replacement, effects: Effects) -> None:
    """An outvoted state is replaced without a copy."""
    replacement.on_kept(StateKept(replacement._raft.group))


@bugs.around(Replacement, "_adopt", scenario="engine-altered-state")
def outvoted_engine_not_kept(adopt: Any, replacement: Replacement, verdict: Any) -> None:
    """The files of an outvoted engine are deleted instead of set aside."""
    with replaced(replacement, "_threaded", None):
        adopt(replacement, verdict)


@bugs.around(Comparison, "find_outvoted")
def outvoted_without_majority(find_outvoted: Any, comparison: Comparison, members: frozenset[NodeId]) -> Any:
    """A state that differs from the leader's is replaced although no majority agrees."""
    digests = {node: digest for node, digest in comparison.answers.items() if digest}
    own = {digest for node, digest in digests.items() if node not in comparison.asked}
    return frozenset(node for node, digest in digests.items() if own and digest not in own)


@bugs.around(StateComparison, "_conclude", scenario="engine-altered-state")
def walk_leaves_differing_part(conclude: Any, comparison: StateComparison, ended: Comparison, effects: Effects) -> None:
    """The comparisons move on from a part of an engine's state that differs."""
    conclude(comparison, ended, effects)
    if comparison._tasks is not None:
        comparison._part = comparison._tasks.next_part


bugs.add(
    "state_not_lent",
    "only a leader sends its state to replicas that have none",
    instead(SnapshotFlow, "lend", lambda flow, target, least, now_ms, effects: None),
    scenario="engine-upgrades",
)


@bugs.instead(Replacement, "relay", scenario="engine-upgrades")
def entry_not_relayed(replacement: Replacement, index: int, members: list[str]) -> None:
    """Replicas that can't reproduce an entry wait for a member that lacks it."""


@bugs.around(Lending, "ask", scenario="engine-upgrades")
def withdrawn_without_unanimity(ask: Any, lending: Lending, now_ms: float, effects: Effects) -> None:
    """An entry is skipped as soon as one other member has never applied it."""
    for answer in [each for each in lending._declined.values() if each.has_never_applied]:
        lending._declined = dict.fromkeys(lending._raft.configurations.members, answer)
    ask(lending, now_ms, effects)


bugs.add(
    "flawed_files_kept",
    "a replica continues with files that have a flaw, although a member has intact ones",
    instead(Healing, "give_up_flawed_files", lambda healing: False),
    scenario="engine-flaws",
)


@bugs.around(Lending, "ask", scenario="engine-flaws")
def flaw_tolerated_without_unanimity(ask: Any, lending: Lending, now_ms: float, effects: Effects) -> None:
    """A replica returns to its flawed files as soon as one other member has no intact state."""
    for answer in [each for each in lending._declined.values() if each.has_no_intact_state]:
        lending._declined = dict.fromkeys(lending._raft.configurations.members, answer)
    ask(lending, now_ms, effects)


bugs.add(
    "flaw_never_tolerated",
    "replicas whose files all have flaws wait for each other",
    instead(Healing, "return_to_files", lambda healing: None),
    scenario="engine-flaws",
)

bugs.add(
    "full_disk_halts_for_good",
    "an engine that has found its disk full stays halted",
    instead(Healing, "resume_after_lack_of_room", lambda healing, now_ms: None),
    scenario="engine-flaws",
)

bugs.add(
    "tolerated_damage_stays",
    "a replica that has continued with damaged files never takes an intact state",
    instead(Healing, "on_offer", lambda healing: None),
    scenario="engine-flaws",
)


@bugs.around(Lending, "on_message", scenario="engine-flaws")
def refusals_outlast_lent_state(on_message: Any, lending: Lending, *arguments: Any) -> None:
    """The refusals from before a lent state still count after the next loss of the state."""
    declined = lending._declined
    on_message(lending, *arguments)
    lending._declined = declined
