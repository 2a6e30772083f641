"""Fault: one replica's state is corrupted in memory. The cluster must detect the divergence so it can be repaired."""

from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.replica.comparison import StateComparison
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.operator import Task

FAULT_COUNTERS: Final = ("states_compared", "state_altered")

DETECTION_CHECKS_MAX: Final = 4
"""How often to look for the report of a divergence. Each lost message delays it by a comparison's timeout."""


def compare_every_ms(random: Random) -> float:
    """Draw the interval between state comparisons. In most runs it is infinite, which disables them."""
    return random.choice((40.0, 150.0, 600.0)) if random.random() < 0.15 else float("inf")


class StateCorruption:
    """Corrupts the state of node "a", waits for the divergence to be reported, then wipes and re-adds the node."""

    def __init__(self, cluster: Cluster, random: Random, every_ms: float) -> None:
        self._cluster, self._random, self._check_interval_ms = cluster, random, 10.0 * every_ms + 500.0
        self._operator = cluster.add_operator()
        self._is_repaired = False

    def begin(self) -> None:
        """Schedule the corruption for a time when another node leads."""
        self._cluster.clock.after(self._random.uniform(200.0, 2_000.0), self._corrupt_state)

    def _corrupt_state(self) -> None:
        cluster = self._cluster
        host = cluster.hosts["a"]
        if host.leads or not host.is_up:
            self.begin()
            return
        cluster.alter_state(host.node)
        cluster.clock.after(self._check_interval_ms, self._check_divergence_reported, host, DETECTION_CHECKS_MAX)

    def _check_divergence_reported(self, host: Host, checks_left: int) -> None:
        """Check that every node reports `host`, and only `host`, as divergent. Then start the repair."""
        for other in self._cluster.hosts.values():
            if list(_comparison(other).differing) != [host.node]:
                if checks_left > 1:
                    check = self._check_divergence_reported
                    self._cluster.clock.after(self._check_interval_ms, check, host, checks_left - 1)
                    return
                named = ", ".join(_comparison(other).differing) or "nobody"
                raise InvariantBroken("a difference is noticed", f"{host.node} was altered, {other.node} names {named}")
        self._cluster.faults["state_altered"] += 1
        self._operator.do(Task([Remove(host.node)], lambda asked, done: self._wipe_and_rejoin(host.node), must=True))

    def _wipe_and_rejoin(self, node: NodeId) -> None:
        cluster = self._cluster
        cluster.wipe(node)
        cluster.start(node)
        request = AddLearner(node, cluster.hosts[node].peer_info.peer_address, promote=True)
        self._operator.do(Task([request], lambda asked, done: self._end(), must=True))

    def _end(self) -> None:
        self._is_repaired = True

    def settle(self) -> None:
        """Wait until the node is re-added and no node reports a divergence."""
        hosts = self._cluster.hosts.values()
        self._cluster.wait_until(
            lambda: self._is_repaired and not any(_comparison(host).differing for host in hosts), "state that is mended"
        )


def _comparison(host: Host) -> StateComparison:
    return host.replica(GROUP).comparison
