"""Mutants of instances: their residency, snapshots and splits."""

from typing import Any

from aegis_replication.simulation.mutants.mutant import MutantGroup, instead
from aegis_replication.state_machine._instances.classes import InstanceClass
from aegis_replication.state_machine._instances.state import Instances
from aegis_replication.state_machine._instances.table import InstanceTable
from aegis_replication.state_machine.base import Failure

bugs = MutantGroup(scenario="instances")


@bugs.around(InstanceTable, "_evict")
def evicted_instance_not_written(evict: Any, table: InstanceTable, cls: InstanceClass, key: bytes) -> None:
    """An instance that leaves memory loses its changes."""
    table.active[key] = cls.create()
    evict(table, cls, key)


@bugs.around(InstanceTable, "apply")
def failed_call_not_stored(apply: Any, table: InstanceTable, now_ms: int, command: Any) -> Any:
    """A failed command leaves another state in a row than in memory."""
    before = table.rows.get(command.key)
    result = apply(table, now_ms, command)
    if type(result) is Failure and before and before[0] and command.key not in table.active:
        table.rows.put(command.key, before)
    return result


@bugs.around(InstanceTable, "find")
def query_ignores_resident(find: Any, table: InstanceTable, key: bytes) -> Any:
    """A query misses an instance that is kept in memory."""
    return None if key in table.active else find(table, key)


bugs.add(
    "instances_not_in_snapshot",
    "snapshots lack the instances",
    instead(Instances, "freeze", lambda instances: iter(())),
)


@bugs.around(Instances, "split_off")
def instances_not_split(split_off: Any, instances: Instances, cut: Any) -> Any:
    """A split leaves all instances in the old shard."""
    return split_off(instances, cut._replace(is_hashed=True, moves=lambda key: False))
