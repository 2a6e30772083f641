"""Mistakes when one survivor is made the only voter, and when a backup is taken or restored."""

from typing import Any

from aegis_replication.consensus.configuration import Configuration
from aegis_replication.engine.backups import Backups
from aegis_replication.engine.shards.backups import FrozenGroup
from aegis_replication.log import NOTHING, EntryId, RecoveredGroup, SnapshotMeta
from aegis_replication.offline import recovering, restoring
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead


def _last_of_snapshot(found: RecoveredGroup) -> EntryId:
    return found.snapshot.id if found.snapshot is not None else NOTHING


def _without_note(make: Any, *arguments: Any, interventions: Any, **options: Any) -> Configuration:
    configuration: Configuration = make(*arguments, **options)
    return configuration


def _add_without_round(add: Any, backups: Backups, caller: Any, replies: Any) -> None:
    before = backups._raft.log.committed
    add(backups, caller, replies)
    backups.waiting = [(min(wanted, before) if who is caller else wanted, who) for wanted, who in backups.waiting]


def _with_old_members(backup: Any, identity: Any, now_ms: int) -> SnapshotMeta:
    meta: SnapshotMeta = backup.meta
    return meta


def _only_first_round(begin_round: Any, group: FrozenGroup) -> None:
    if group.part is None:
        begin_round(group)


OFFLINE = (
    Mutant(
        "survivors_tail_overwritten",
        "the entry that makes a survivor the only voter takes the place of what it knows beyond its snapshot",
        (instead(recovering, "last_entry", _last_of_snapshot),),
    ),
    Mutant(
        "intervention_not_noted",
        "that a survivor was made the only voter is written nowhere",
        (around(recovering, "make_configuration", _without_note),),
    ),
    Mutant(
        "backup_without_round",
        "a leader gives out its state as a backup without asking whether it still leads",
        (around(Backups, "add", _add_without_round),),
    ),
    Mutant(
        "old_members_restored",
        "a cluster that begins from a backup keeps the members of the one that the backup is from",
        (instead(restoring, "_first_meta", _with_old_members),),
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
        (around(FrozenGroup, "begin_round", _only_first_round),),
        shards=3,
    ),
)
