"""Reconciling the surviving copies of shards with the merges in one catalog. Each may precede or follow any merge."""

from collections.abc import Callable

from aegis_replication._base.ids import GroupId
from aegis_replication._core.keys.shards.merge_machine import MergeProgress, MergingState, TakeOver, merging_state_of
from aegis_replication._keys.instances.messages import DeleteInstance
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.map import ShardMap
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.coordination import DELETE
from aegis_replication.state_machine.sessions import SessionMachine


class MergedCopies:
    """The catalog with the takeovers that any copy has logged, and copies that are in no merge.

    `replay` loads the best copy of a shard, which is empty if there is none.
    """

    def __init__(self, catalog: Catalog, replay: Callable[[GroupId], SessionMachine]) -> None:
        logged = [
            (each.generation, each.donor, shard)
            for shard in catalog.placements
            for each in merging_state_of(replay(shard)).merges.takeovers
        ]
        for generation, donor, receiver in sorted(logged):
            pair = [catalog.placements[each].shard for each in (donor, receiver) if each in catalog.placements]
            if len(pair) == 2 and pair[0].adjoins(pair[1]) and generation > pair[1].generation:
                catalog = catalog.merged(donor, receiver, generation)
        self.catalog, self._replay = catalog, replay

    def replay(self, shard: GroupId) -> SessionMachine:
        """Return a shard's best copy. A merge that it lacks is completed, and one that isn't committed is undone."""
        machine, generation = self._replay(shard), self.catalog.placements[shard].shard.generation
        state = merging_state_of(machine)
        state.generation -= state.merges.is_frozen
        state.merges, state.staged = MergeProgress(takeovers=state.merges.takeovers), []
        if state.generation < generation:
            self._absorb_donors(shard, state)
        if any(each.generation > generation for each in state.merges.takeovers):
            self._drop_foreign_keys(shard, state)
        return machine

    def _absorb_donors(self, shard: GroupId, state: MergingState) -> None:
        """Add what is left of the shards that have merged into `shard` after its copy ends."""
        absorbed = {each.donor for each in state.merges.takeovers}
        for donor, heir in reversed(self.catalog.heirs.items()):
            if heir == shard and donor not in absorbed:
                donor_state = merging_state_of(machine := self._replay(donor))
                absorbed.update(each.donor for each in donor_state.merges.takeovers)
                if donor_state.revision or donor_state.instances.tables:
                    for each in (state, donor_state):  # both may have rows of one key, and the lift drops all anyway
                        if each.tracked is not None:
                            finish(each.tracked.history.compact(each.revision))
                    finish(state.absorb(machine, TakeOver(donor, state.generation, b"", is_left=False)))

    def _drop_foreign_keys(self, shard: GroupId, state: MergingState) -> None:
        """Remove the keys and instances of a donor that the catalog doesn't know: it gives them to another shard."""
        owner = ShardMap(self.catalog.sharding.strategy, self.catalog.shards).shard_for_key
        finish(state.remove_keys(list(filter(lambda key: owner(key).id != shard, state.store.keys())), DELETE))
        for name, table in list(state.instances.tables.items()):
            for key in sorted({*table.rows.keys(), *(command.key for _, command in table.deferred_commands)}):
                if owner(key).id != shard:
                    state.handlers[DeleteInstance](DeleteInstance(name, key))
