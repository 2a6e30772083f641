"""Fault: a leader is isolated with its clients for long, while the other nodes change members and lose disks."""

from collections.abc import Callable
from random import Random
from typing import Final

from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.faults.churn import MembershipChurn
from aegis_replication.simulation.host import Host

ISOLATED_LEADER_FAULT: Final = "solitude"

FAULT_COUNTERS: Final = ("leader_forsaken",)


class IsolatedLeader:
    """Isolates a leader from its peers but not its clients, and changes the membership meanwhile."""

    def __init__(self, cluster: Cluster, random: Random, later: Callable[..., None], churn: MembershipChurn) -> None:
        self._cluster, self._random = cluster, random
        self._later = later  # (delay_ms, action, *arguments); skipped if the faults have ended
        self._churn = churn
        self._is_active = False

    def begin(self) -> None:
        """Isolate the leader for up to 20 election timeouts."""
        leading = [host for host in self._cluster.hosts.values() if host.is_up and host.leads]
        if self._is_active or len(leading) != 1:
            return
        leader, random = leading[0], self._random
        timeout_ms = leader.settings.config.election_timeout_max_ms
        duration_ms = timeout_ms * random.uniform(5.0, 20.0)
        self._is_active = True
        self._cluster.faults["leader_forsaken"] += 1
        self._cluster.isolate(leader.node)
        for number in range(int(duration_ms / timeout_ms)):
            self._later(timeout_ms * (number + random.random()), self._send_request_burst, leader)
        if random.random() < 0.8:
            for _ in range(3):  # the operator may be busy, or ask this very leader
                self._later(timeout_ms * random.uniform(2.0, 8.0), self._churn.remove, leader.node)
        for _ in range(random.randint(0, 3)):
            change = random.choice((self._churn.wipe_without_partition, self._churn.change_members))
            self._later(random.uniform(2.0 * timeout_ms, duration_ms), change)
        self._later(duration_ms, self._end)

    def _send_request_burst(self, leader: Host) -> None:
        for client in self._cluster.workload_clients:
            client.press(leader.node, self._random.randint(1, 3))

    def _end(self) -> None:
        self._is_active = False
        self._cluster.network.heal()
