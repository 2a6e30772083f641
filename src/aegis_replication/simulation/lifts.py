"""The revision lift after a simulated restore or recovery: power cuts during the lift, and the check of versions."""

from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.model import KeyValueModel
from aegis_replication.simulation.cluster import GROUP, Cluster

FAULT_COUNTERS: Final = ("lift_interrupted",)


def highest_version(cluster: Cluster) -> int:
    """Return the highest version that the cluster has issued; 0 if its machine has no versions."""
    model = cluster.watch.machines[GROUP].model
    return model.revision if isinstance(model, KeyValueModel) else 0


def start_with_power_cuts(cluster: Cluster, node: NodeId) -> None:
    """Start a restored or recovered node, and cut its power up to twice, just before or after it appends the lift."""
    random, host = cluster.clock.random("lift"), cluster.hosts[node]
    cluster.start(node)
    for _ in range(random.randint(0, 2)):
        for _ in range(random.choice((2, 200))):
            if host.is_up and host.replica(GROUP).raft.configuration.needs_lift:
                cluster.step()
        cluster.crash(node, losing="some")
        cluster.faults["lift_interrupted"] += 1
        cluster.start(node)


def check_next_version(cluster: Cluster, issued: int) -> None:
    """Write a key, and raise InvariantBroken unless its version is above `issued`."""
    if isinstance(cluster.watch.machines[GROUP].model, KeyValueModel):
        version = cluster.put("after the lift", "")
        if version <= issued:
            raise InvariantBroken(
                "no version is issued twice", f"a write gets version {version}; lost writes had those up to {issued}"
            )
