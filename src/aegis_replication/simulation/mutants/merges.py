"""Mutants of shard merges, affecting the freeze, the copy, the takeover and the catalog's record."""

from typing import Any

from msgspec.structs import replace

from aegis_replication._core.sharding.engine import ShardedEngine
from aegis_replication._core.sharding.merge_machine import Freeze, MergingState, Stage
from aegis_replication._core.sharding.merger import Merger
from aegis_replication._core.sharding.replica import ShardReplica
from aegis_replication.shard.catalog import Catalog
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead
from aegis_replication.state_machine._coordination.history import History
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.sessions import SessionMachine

bugs = MutantGroup(shards=2)

bugs.add(
    "sessions_left_in_donor",
    "a receiver doesn't know the results of the donor's commands",
    instead(SessionMachine, "adopt", lambda machine, other: None),
)
bugs.add(
    "shard_id_reused",
    "a new shard gets the id of one that has merged",
    instead(Catalog, "last_shard", property(lambda catalog: max(catalog.placements))),
)
bugs.add(
    "donor_freed_early",
    "a node deletes the donor before its own receiver has taken over",
    instead(ShardedEngine, "_lacks_takeover", lambda engine, heir, held: False),
)
bugs.add(
    "donor_floor_ignored",
    "a cursor continues after a merge that has dropped its changes",
    around(History, "_as_origins", lambda call, history, tokens, _, *rest: call(history, tokens, 0, *rest)),
)


@bugs.around(MergingState, "_stop")
def frozen_donor_serves(stop: Any, state: MergingState, command: Freeze) -> Steps:
    """A donor goes on executing writes after its freeze."""
    generation = state.generation
    yield from stop(state, command)
    state.generation = generation


@bugs.around(ShardReplica, "_handle_split")
def frozen_donor_ticks(handle_split: Any, replica: ShardReplica, effects: Any) -> None:
    """Leases expire in a frozen donor, where nobody can renew them."""
    handle_split(replica, effects)
    replica.key_services.ticker.is_stopped = False


@bugs.instead(
    MergingState,
    "_stop",
    also=instead(Merger, "_is_drained", property(lambda merger: True)),
    shards=0,
    transactions=True,
)
def frozen_with_transaction(state: MergingState, command: Freeze) -> None:
    """A donor freezes although it holds a lock or a commit record."""
    state.generation, state.merges = state.generation + 1, replace(state.merges, is_frozen=True)


@bugs.around(Merger, "advance_merge")
def copied_before_freeze(advance: Any, merger: Merger, catalog: Catalog, partner: Any) -> Any:
    """A receiver copies a donor that still takes writes."""
    own, other = (each and catalog.placements.get(each.group) for each in (merger._replica, partner))
    if own and other and other.merge and own.shard.generation == merger._state.generation:
        return merger._receive(own.shard, other.shard, partner)
    return advance(merger, catalog, partner)


@bugs.instead(MergingState, "_stage")
def blocks_staged_twice(state: MergingState, command: Stage) -> None:
    """A new leader's blocks are appended to those of its predecessor."""
    state.staged.append(command.block)


@bugs.around(MergingState, "absorb")
def donor_revision_ignored(absorb: Any, state: MergingState, *arguments: Any) -> Steps:
    """A receiver gives the donor's keys versions that they had before."""
    revision = state._revision
    yield from absorb(state, *arguments)
    state._revision = revision


@bugs.around(MergingState, "_join_leases", scenario="coordination-shards")
def lease_deadline_not_converted(join: Any, state: MergingState, own: Any, donor: Any, clock_ms: int) -> Any:
    """A lease keeps the deadline that it had on the donor's lease clock."""
    if donor is not None:
        donor.leases.clock_ms = max(own.leases.clock_ms, clock_ms)
    return join(state, own, donor, clock_ms)


@bugs.around(MergingState, "_take_over", shards=0, transactions=True)
def takeover_widens_lock(take_over: Any, state: MergingState, command: Any) -> Steps:
    """A receiver takes over although a transaction has prepared just before."""
    prepared, state.intents.prepared = state.intents.prepared, {}
    yield from take_over(state, command)
    state.intents.prepared = prepared


@bugs.around(ShardReplica, "report")
def merge_recorded_early(report: Any, replica: ShardReplica) -> Any:
    """The catalog drops the donor while its state is still being copied."""
    told = report(replica)
    return replace(told, last_donor=replica.partner.group) if replica.partner and replica.state.staged else told
