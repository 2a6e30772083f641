"""The nemesis finds an injector by the name of each kind of fault."""

from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.faults import churn, timing
from aegis_replication.simulation.plan import FREEING, KINDS
from aegis_replication.simulation.replication import ReplicationRun


def test_each_kind_of_fault_has_exactly_one_injector() -> None:
    nemesis = ReplicationRun(1, Options("replication")).nemesis
    of_variants = (FREEING, "echo", "pressure", "solitude", "older_copy")

    names = [name for part in (nemesis, *nemesis._parts) for name in dir(part) if name.startswith("inject_")]

    assert sorted(names) == sorted(f"inject_{kind}" for kind in (*KINDS, *churn.KINDS, *timing.KINDS, *of_variants))
