"""Mutants: known bugs that are patched into the production code and that simulated runs must detect."""

from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation.mutants.backpressure import BACKPRESSURE_MUTANTS
from aegis_replication.simulation.mutants.comparison import COMPARISON_MUTANTS
from aegis_replication.simulation.mutants.consensus import CONSENSUS_MUTANTS
from aegis_replication.simulation.mutants.coordination import COORDINATION_MUTANTS
from aegis_replication.simulation.mutants.disk_store import DISK_STORE_MUTANTS
from aegis_replication.simulation.mutants.instances import INSTANCE_MUTANTS
from aegis_replication.simulation.mutants.machine import SESSION_MUTANTS
from aegis_replication.simulation.mutants.members import MEMBERSHIP_MUTANTS
from aegis_replication.simulation.mutants.mutant import Mutant
from aegis_replication.simulation.mutants.objects import OBJECT_MUTANTS
from aegis_replication.simulation.mutants.offline import RECOVERY_MUTANTS
from aegis_replication.simulation.mutants.own_state import DURABLE_MACHINE_MUTANTS
from aegis_replication.simulation.mutants.ranges import RANGE_MUTANTS
from aegis_replication.simulation.mutants.reads import READ_MUTANTS
from aegis_replication.simulation.mutants.regressions import REGRESSION_MUTANTS
from aegis_replication.simulation.mutants.runtime import RUNTIME
from aegis_replication.simulation.mutants.shards import SHARD_MUTANTS
from aegis_replication.simulation.mutants.splits import SPLIT_MUTANTS
from aegis_replication.simulation.mutants.stamps import STAMP_MUTANTS
from aegis_replication.simulation.mutants.storage import STORAGE_MUTANTS
from aegis_replication.simulation.mutants.transactions import TRANSACTION_MUTANTS
from aegis_replication.simulation.mutants.transfers import SNAPSHOT_TRANSFER_MUTANTS

__all__ = ["MUTANTS", "Mutant", "find"]

MUTANTS: tuple[Mutant, ...] = (
    *CONSENSUS_MUTANTS,
    *MEMBERSHIP_MUTANTS,
    *SESSION_MUTANTS,
    *READ_MUTANTS,
    *STORAGE_MUTANTS,
    *RUNTIME,
    *BACKPRESSURE_MUTANTS,
    *DURABLE_MACHINE_MUTANTS,
    *DISK_STORE_MUTANTS,
    *RECOVERY_MUTANTS,
    *SNAPSHOT_TRANSFER_MUTANTS,
    *COMPARISON_MUTANTS,
    *STAMP_MUTANTS,
    *OBJECT_MUTANTS,
    *SHARD_MUTANTS,
    *SPLIT_MUTANTS,
    *INSTANCE_MUTANTS,
    *TRANSACTION_MUTANTS,
    *RANGE_MUTANTS,
    *COORDINATION_MUTANTS,
    *REGRESSION_MUTANTS,
)


def find(name: str) -> Mutant:
    """Return the mutant called `name`. Raises InvalidArgument, listing all names, if there is none."""
    for mutant in MUTANTS:
        if mutant.name == name:
            return mutant
    raise InvalidArgument(f"there is no mutant {name!r}: choose one of {', '.join(each.name for each in MUTANTS)}")
