"""Mutants of disaster recovery, backup and restore."""

from typing import Any

from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.replica.backups import Backups
from aegis_replication._core.replica.commands import Commands
from aegis_replication._core.sharding.backups import FrozenGroup
from aegis_replication._server.offline import recovering, restoring, shard_states
from aegis_replication.log import NOTHING, EntryId, RecoveredGroup, SnapshotMeta
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead


def _ignore_log_after_snapshot(found: RecoveredGroup) -> EntryId:
    return found.snapshot.id if found.snapshot is not None else NOTHING


def _omit_intervention_record(make: Any, *arguments: Any, interventions: Any, **options: Any) -> Configuration:
    configuration: Configuration = make(*arguments, **options)
    return configuration


def _back_up_without_quorum_round(on_request: Any, backups: Backups, body: bytes, caller: Any, *arguments: Any) -> None:
    before = backups._raft.log.committed
    on_request(backups, body, caller, *arguments)
    backups.waiting = [(min(wanted, before) if who is caller else wanted, who) for wanted, who in backups.waiting]


def _restore_with_old_members(backup: Any, identity: Any, now_ms: int) -> SnapshotMeta:
    meta: SnapshotMeta = backup.meta
    return meta


def _skip_pause_confirmation(begin_round: Any, group: FrozenGroup) -> None:
    if group.part is None:
        begin_round(group)


def _propose_before_revision_lift(may_propose: Any, commands: Commands) -> bool:
    raft = commands._raft
    return raft.may_propose if raft.configuration.needs_lift else bool(may_propose(commands))


RECOVERY_MUTANTS = (
    Mutant(
        "survivors_tail_overwritten",
        "the entry that makes a survivor the only voter takes the place of what it knows beyond its snapshot",
        (instead(recovering, "last_entry", _ignore_log_after_snapshot),),
    ),
    Mutant(
        "intervention_not_noted",
        "that a survivor was made the only voter is written nowhere",
        (around(recovering, "make_configuration", _omit_intervention_record),),
    ),
    Mutant(
        "backup_without_round",
        "a leader gives out its state as a backup without asking whether it still leads",
        (around(Backups, "on_request", _back_up_without_quorum_round),),
    ),
    Mutant(
        "old_members_restored",
        "a cluster that begins from a backup keeps the members of the one that the backup is from",
        (instead(restoring, "_first_snapshot_meta", _restore_with_old_members),),
    ),
    Mutant(
        "revision_not_lifted",
        "a restored or recovered group counts its versions on from the state that survived",
        (instead(Configuration, "requiring_lift", lambda configuration: configuration),),
    ),
    Mutant(
        "write_before_lift",
        "the leader of a restored group proposes the commands of clients before the revision lift",
        (around(Commands, "may_propose", _propose_before_revision_lift),),
    ),
    Mutant(
        "split_off_not_lifted",
        "keys that were split off before a recovery become a shard without a revision lift",
        (instead(shard_states, "_with_revision_lift", lambda split_off: split_off),),
        shards=3,
    ),
    Mutant(
        "expired_pause_overlooked",
        "a shard's frozen state counts for a backup although its leader went on before the others had paused",
        (instead(FrozenGroup, "check_unchanged", lambda group: None),),
        shards=3,
    ),
    Mutant(
        "pause_not_confirmed",
        "a shard's frozen state counts for a backup although another leader may have written during the pause",
        (around(FrozenGroup, "begin_round", _skip_pause_confirmation),),
        shards=3,
    ),
)
