"""Mutants of instances: their residency, snapshots and splits."""

from typing import Any

from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.state_machine._instances.classes import InstanceClass
from aegis_replication.state_machine._instances.state import Instances
from aegis_replication.state_machine._instances.table import InstanceTable
from aegis_replication.state_machine.base import Failure


def _lose_changes_on_eviction(evict: Any, table: InstanceTable, cls: InstanceClass, key: bytes) -> None:
    table.active[key] = cls.create()
    evict(table, cls, key)


def _skip_storing_failed_call(apply: Any, table: InstanceTable, now_ms: int, command: Any) -> Any:
    before = table.rows.get(command.key)
    result = apply(table, now_ms, command)
    if type(result) is Failure and before and before[0] and command.key not in table.active:
        table.rows.put(command.key, before)
    return result


def _miss_resident_instances(find: Any, table: InstanceTable, key: bytes) -> Any:
    return None if key in table.active else find(table, key)


def _keep_instances_on_split(split_off: Any, instances: Instances, cut: Any) -> Any:
    return split_off(instances, cut._replace(is_hashed=True, moves=lambda key: False))


INSTANCE_MUTANTS = tuple(
    Mutant(name, leaves_out, (patch,), scenario="instances")
    for name, leaves_out, patch in (
        (
            "evicted_instance_not_written",
            "an instance that leaves memory loses its changes",
            around(InstanceTable, "_evict", _lose_changes_on_eviction),
        ),
        (
            "failed_call_not_stored",
            "a failed command leaves another state in a row than in memory",
            around(InstanceTable, "apply", _skip_storing_failed_call),
        ),
        (
            "query_ignores_resident",
            "a query misses an instance that is kept in memory",
            around(InstanceTable, "find", _miss_resident_instances),
        ),
        (
            "instances_not_in_snapshot",
            "snapshots lack the instances",
            instead(Instances, "freeze", lambda instances: iter(())),
        ),
        (
            "instances_not_split",
            "a split leaves all instances in the old shard",
            around(Instances, "split_off", _keep_instances_on_split),
        ),
    )
)
