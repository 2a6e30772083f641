"""Mutants of shard splits, affecting concurrent requests and the keys that move."""

from typing import Any, Final

from aegis_replication._core.protocol.replies import Caller, reply_with
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.sharding import splitter
from aegis_replication._core.sharding.replica import ShardReplica
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication._core.sharding.shard_machine import WAS_SPLIT, ShardState, Split
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.simulation.mutants.shards import act_on_unsaved_catalog
from aegis_replication.state_machine.base import Steps

_SHARD_COUNT: Final = 2


def _redirect_without_dedup(replica: ShardReplica, command: bytes, caller: Caller, effects: Effects) -> None:
    """Answer a command of an earlier generation without asking its session."""
    effects.replies.append(reply_with(caller, *WAS_SPLIT))


def _propose_before_log_applied(note_leadership: Any, replica: ShardReplica) -> None:
    """Let a new leader propose commands before it has applied its log."""
    held_until = replica.commands.held_until
    note_leadership(replica)
    replica.commands.held_until = held_until


def _snapshot_without_split_off(freeze: Any, state: ShardState) -> Any:
    """Leave what is split off out of a snapshot."""
    split_off, state.split_off = state.split_off, None
    pieces, state.split_off = freeze(state), split_off
    return pieces


def _split_at_revision_zero(split: Any, state: ShardState, command: Split) -> Steps:
    """Let the new shard count its versions from the beginning."""
    revision, state._revision = state._revision, 0
    result = yield from split(state, command)
    state._revision = revision
    return result


def _split_despite_prepared(split: Any, state: ShardState, command: Split) -> Steps:
    """Split the shard even if it has prepared transactions."""
    prepared, state.intents.prepared = state.intents.prepared, {}
    result = yield from split(state, command)
    state.intents.prepared = prepared
    return result


def _mutant(name: str, leaves_out: str, patch: Patch) -> Mutant:
    """Return a mutant whose runs have few shards, so that requests often race with splits."""
    return Mutant(name, leaves_out, (patch,), _SHARD_COUNT)


SPLIT_MUTANTS = (
    _mutant(
        "commands_land_behind_split",
        "commands that were taken before a split go into the log after it",
        instead(ShardReplica, "_refuse_pending_commands", lambda replica, effects: None),
    ),
    _mutant(
        "new_leader_overlooks_split",
        "a new leader appends commands after a split that it hasn't applied yet",
        around(ShardReplica, "_note_leadership", _propose_before_log_applied),
    ),
    _mutant(
        "read_served_behind_split",
        "a read that was taken before a split is answered from the state after it",
        instead(ShardReplica, "_refuse_pending_reads", lambda replica, effects: None),
    ),
    _mutant(
        "retry_sent_to_new_shard",
        "a retry is told that its shard has split, although an earlier attempt was carried out",
        instead(ShardReplica, "_refuse_outdated", _redirect_without_dedup),
    ),
    _mutant(
        "snapshot_without_split_off",
        "a shard's snapshot passes a split, and lacks the keys that the new shard has yet to save",
        around(ShardState, "freeze", _snapshot_without_split_off),
    ),
    _mutant(
        "released_before_settled",
        "a shard forgets the keys that it split off before the new shard has them on a majority",
        instead(splitter, "are_children_durable", lambda replica, catalog: True),
    ),
    _mutant(
        "replayed_split_founds_again",
        "a restarted node acts on the replayed catalog of a split, and opens a shard that has moved away",
        instead(SavedCatalog, "advance", act_on_unsaved_catalog),
    ),
    _mutant(
        "moved_during_split",
        "a shard changes its members while they are to bootstrap the new shard",
        instead(ShardReplica, "may_reconcile", property(lambda replica: replica.raft.is_leader)),
    ),
    _mutant(
        "versions_begin_anew",
        "a new shard gives its keys versions that they had before the split",
        around(ShardState, "_split", _split_at_revision_zero),
    ),
    Mutant(
        "split_cuts_prepared",
        "a shard splits although a transaction has prepared just before",
        (around(ShardState, "_split", _split_despite_prepared),),
        transactions=True,
    ),
)
