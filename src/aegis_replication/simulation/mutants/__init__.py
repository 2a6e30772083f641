"""Mutants: known bugs that are patched into the production code and that simulated runs must detect."""

from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation.mutants.backpressure import PRESSURE
from aegis_replication.simulation.mutants.comparison import COMPARISON
from aegis_replication.simulation.mutants.consensus import CONSENSUS
from aegis_replication.simulation.mutants.coordination import COORDINATION
from aegis_replication.simulation.mutants.disk_store import DISK_STORE
from aegis_replication.simulation.mutants.instances import INSTANCES
from aegis_replication.simulation.mutants.machine import MACHINE
from aegis_replication.simulation.mutants.members import MEMBERS
from aegis_replication.simulation.mutants.mutant import Mutant
from aegis_replication.simulation.mutants.objects import OBJECTS
from aegis_replication.simulation.mutants.offline import OFFLINE
from aegis_replication.simulation.mutants.own_state import OWN_STATE
from aegis_replication.simulation.mutants.ranges import RANGES
from aegis_replication.simulation.mutants.reads import READS
from aegis_replication.simulation.mutants.regressions import REGRESSIONS
from aegis_replication.simulation.mutants.runtime import RUNTIME
from aegis_replication.simulation.mutants.shards import SHARDS
from aegis_replication.simulation.mutants.splits import SPLITS
from aegis_replication.simulation.mutants.stamps import STAMPS
from aegis_replication.simulation.mutants.storage import STORAGE
from aegis_replication.simulation.mutants.transactions import TRANSACTIONS
from aegis_replication.simulation.mutants.transfers import TRANSFERS

__all__ = ["MUTANTS", "Mutant", "find"]

MUTANTS: tuple[Mutant, ...] = (
    *CONSENSUS,
    *MEMBERS,
    *MACHINE,
    *READS,
    *STORAGE,
    *RUNTIME,
    *PRESSURE,
    *OWN_STATE,
    *DISK_STORE,
    *OFFLINE,
    *TRANSFERS,
    *COMPARISON,
    *STAMPS,
    *OBJECTS,
    *SHARDS,
    *SPLITS,
    *INSTANCES,
    *TRANSACTIONS,
    *RANGES,
    *COORDINATION,
    *REGRESSIONS,
)


def find(name: str) -> Mutant:
    """Return the mutant called `name`. Raises InvalidArgument, listing all names, if there is none."""
    for mutant in MUTANTS:
        if mutant.name == name:
            return mutant
    raise InvalidArgument(f"there is no mutant {name!r}: choose one of {', '.join(each.name for each in MUTANTS)}")
