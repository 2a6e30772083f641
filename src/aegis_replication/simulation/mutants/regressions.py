"""Mutants that reintroduce bugs which simulated runs once found."""

from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.configuration import ConfigurationStack
from aegis_replication._core.consensus.progress import SNAPSHOT, Progress
from aegis_replication._core.replica.comparison import Comparison
from aegis_replication._core.replica.key_services import KeyServices
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication._server.runtime.log_work import LogWork
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead


def _skip_next_index_advance(acknowledge: Any, progress: Progress, matched: LogIndex, now_ms: float) -> bool:
    next_index = progress.next
    has_advanced: bool = acknowledge(progress, matched, now_ms)
    if progress.mode is SNAPSHOT:
        progress.next = next_index
    return has_advanced


def _forget_leaving_voters(knows: Any, stack: ConfigurationStack, node: NodeId, incarnation: int) -> bool:
    return node in stack.current.members and knows(stack, node, incarnation)


def _start_no_transfer(on_saved: Any, flow: SnapshotFlow, *arguments: Any) -> None:
    running = set(flow.sending.transfers)
    on_saved(flow, *arguments)
    flow.sending.forget(flow.sending.transfers.keys() - running)


def _keep_past_deadline(advance_tracking: Any, services: KeyServices, effects: Any) -> None:
    advance_tracking(services, effects)
    services.due_ms = min(services.due_ms, services.ticker.due_ms)


REGRESSION_MUTANTS = (
    Mutant(
        "next_index_not_advanced",
        "an acknowledgement during a snapshot transfer doesn't advance the follower's next index",
        (around(Progress, "acknowledge", _skip_next_index_advance),),
    ),
    Mutant(
        "removed_digest_kept",
        "a state comparison keeps the digest of a node that is removed and added again",
        (instead(Comparison, "forget_removed", lambda comparison, members: None),),
    ),
    Mutant(
        "leaving_voter_unknown",
        "a voter treats its data directory as unknown while its removal is uncommitted",
        (around(ConfigurationStack, "matches_incarnation", _forget_leaving_voters),),
    ),
    Mutant(
        "saved_snapshot_not_sent",
        "a snapshot that was saved for a follower isn't sent until the transfer times out",
        (around(SnapshotFlow, "on_saved", _start_no_transfer),),
        scenario="disk-store",
    ),
    Mutant(
        "waiting_maintenance_delayed",
        "maintenance that waits for a background flush is delayed as if it were idle",
        (instead(LogWork, "_flush_for_maintenance", lambda work: work._flush_in_background()),),
    ),
    Mutant(
        "stalled_replica_spins",
        "the deadline for a lease tick stays in the past while a store stalls in the middle of an entry",
        (around(KeyServices, "_advance_tracking", _keep_past_deadline),),
        scenario="disk-store-coordination",
    ),
)
