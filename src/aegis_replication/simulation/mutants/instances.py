"""Mutants of replicated classes: their effects, slow commands, residency, snapshots and splits."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from aegis_replication._core.consensus.messages import Blocked
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.replica.replica import Replica
from aegis_replication._keys.instances.encoded import EncodedInstance
from aegis_replication._keys.instances.messages import EditItems, Effect
from aegis_replication._keys.instances.state import Instances
from aegis_replication._keys.instances.table import InstanceTable
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead, replaced

bugs = MutantGroup(scenario="instances")


@bugs.around(InstanceTable, "apply", scenario="effects")
def stale_effect_applied(apply: Any, table: InstanceTable, effect: Effect) -> Any:
    """An effect applies to a later state than the one that its command ran on."""
    stored, index = table.find(effect.key)
    is_stale = effect.index == index and effect.token != stored.token
    return apply(table, replace(effect, base=stored.token) if is_stale else effect)


@bugs.around(InstanceTable, "apply", scenario="effects")
def effect_applied_twice(apply: Any, table: InstanceTable, effect: Effect) -> Any:
    """An effect also applies to the state that it has produced."""
    is_repeated = table.find(effect.key)[0].token == effect.token
    return apply(table, replace(effect, base=effect.token) if is_repeated else effect)


@bugs.around(EncodedInstance, "edit", scenario="effects")
def moved_key_keeps_its_place(edit: Any, instance: EncodedInstance, change: Any) -> None:
    """A dict key that a command removes and puts back stays where it was."""
    if isinstance(change, EditItems):
        change = replace(change, removed=[key for key in change.removed if key not in dict(change.written)])
    edit(instance, change)


@bugs.around(Instances, "freeze", scenario="effects")
def staged_parts_not_in_snapshot(freeze: Any, instances: Instances) -> Iterator[bytes]:
    """A snapshot lacks the first parts of a large effect."""
    with replaced(instances, "staged", instances.staged if instances._is_comparing else []):
        pieces: Iterator[bytes] = freeze(instances)
        return pieces


@bugs.around(Replica, "on_message", scenario="slow-commands")
def blocked_report_ignored(on_message: Any, replica: Replica, source: str, message: Any, effects: Any) -> None:
    """Members ignore the report that a command has blocked a leader."""
    if not isinstance(message, Blocked):
        on_message(replica, source, message, effects)


@bugs.instead(ReplicaState, "allow_silence", scenario="slow-commands")
def no_patience_after_block(state: ReplicaState, blocked_ms: float) -> None:
    """No member waits longer after a command has blocked a leader, not even that leader."""


@bugs.around(InstanceTable, "_evict")
def evicted_instance_not_written(evict: Any, table: InstanceTable) -> Any:
    """An instance that leaves memory loses its attributes."""
    key = next(iter(table.active))
    table.active[key] = replace(table.active[key], values={}, size_bytes=0)
    return evict(table)


@bugs.around(InstanceTable, "_update_view")
def query_misses_effect(update: Any, table: InstanceTable, instance: EncodedInstance, changes: Any) -> Any:
    """The decoded copy on which queries run misses the changes of an effect."""
    return update(table, instance, [])


bugs.add(
    "instances_not_in_snapshot",
    "snapshots lack the instances",
    instead(Instances, "freeze", lambda instances: iter(())),
)


@bugs.around(Instances, "split_off")
def instances_not_split(split_off: Any, instances: Instances, cut: Any) -> Any:
    """A split leaves all instances in the old shard."""
    return split_off(instances, cut._replace(is_hashed=True, moves=lambda key: False))
