"""Mutants of shard splits, affecting concurrent requests and the keys that move."""

from typing import Any

from aegis_replication._core.protocol.replies import Caller, reply_with
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.sharding import splitter
from aegis_replication._core.sharding.replica import ShardReplica
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication._core.sharding.shard_machine import WAS_SPLIT, ShardState, Split
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead
from aegis_replication.simulation.mutants.shards import catalog_not_saved
from aegis_replication.state_machine.base import Steps

bugs = MutantGroup(shards=2)  # with few shards, requests often race with splits

bugs.add(
    "commands_land_behind_split",
    "commands that were taken before a split go into the log after it",
    instead(ShardReplica, "_refuse_pending_commands", lambda replica, effects: None),
)


@bugs.instead(ShardReplica, "_refuse_outdated")
def retry_sent_to_new_shard(replica: ShardReplica, command: bytes, caller: Caller, effects: Effects) -> None:
    """A retry is told that its shard has split, although an earlier attempt was carried out."""
    # Answer a command of an earlier generation without asking its session.
    effects.replies.append(reply_with(caller, *WAS_SPLIT))


@bugs.around(ShardReplica, "_note_leadership")
def new_leader_overlooks_split(note_leadership: Any, replica: ShardReplica) -> None:
    """A new leader appends commands after a split that it hasn't applied yet."""
    held_until = replica.commands.held_until
    note_leadership(replica)
    replica.commands.held_until = held_until


bugs.add(
    "read_served_behind_split",
    "a read that was taken before a split is answered from the state after it",
    instead(ShardReplica, "_refuse_pending_reads", lambda replica, effects: None),
)


@bugs.around(ShardState, "freeze")
def snapshot_without_split_off(freeze: Any, state: ShardState) -> Any:
    """A shard's snapshot passes a split, and lacks the keys that the new shard has yet to save."""
    split_off, state.split_off = state.split_off, None
    pieces, state.split_off = freeze(state), split_off
    return pieces


bugs.add(
    "released_before_settled",
    "a shard forgets the keys that it split off before the new shard has them on a majority",
    instead(splitter, "are_children_durable", lambda replica, catalog: True),
)
bugs.add(
    "replayed_split_founds_again",
    "a restarted node acts on the replayed catalog of a split, and opens a shard that has moved away",
    instead(SavedCatalog, "advance", catalog_not_saved),
)
bugs.add(
    "moved_during_split",
    "a shard changes its members while they are to bootstrap the new shard",
    instead(ShardReplica, "may_reconcile", property(lambda replica: replica.raft.is_leader)),
)


@bugs.around(ShardState, "_split")
def versions_begin_anew(split: Any, state: ShardState, command: Split) -> Steps:
    """A new shard gives its keys versions that they had before the split."""
    revision, state._revision = state._revision, 0
    result = yield from split(state, command)
    state._revision = revision
    return result


@bugs.around(ShardState, "_split", shards=0, transactions=True)
def split_cuts_prepared(split: Any, state: ShardState, command: Split) -> Steps:
    """A shard splits although a transaction has prepared just before."""
    prepared, state.intents.prepared = state.intents.prepared, {}
    result = yield from split(state, command)
    state.intents.prepared = prepared
    return result
