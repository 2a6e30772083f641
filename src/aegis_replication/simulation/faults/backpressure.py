"""Fault: followers hang under heavy client load, so the leader must apply backpressure."""

from collections.abc import Callable
from random import Random
from typing import Final

from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.cluster_state import running
from aegis_replication.simulation.host import Host

BACKPRESSURE_FAULT: Final = "pressure"

FAULT_COUNTERS: Final = ("followers_hung", "command_refused")


class Overload:
    """Pauses a leader's followers while clients send the leader far more than its limit."""

    def __init__(self, cluster: Cluster, random: Random, later: Callable[..., None]) -> None:
        self._cluster, self._random = cluster, random
        self._later = later  # (delay_ms, action, *arguments); skipped if the faults have ended

    def begin(self) -> None:
        """Pause the followers. In a cluster of five, one sometimes keeps running, which is too few for a majority."""
        hosts = running(self._cluster.hosts)
        leading = [host for host in hosts if host.replica(GROUP).raft.is_leader]
        if len(leading) != 1 or len(hosts) < 3:
            return
        leader = leading[0]
        followers = [host for host in hosts if host is not leader]
        for host in followers[len(followers) > 2 and self._random.random() < 0.5 :]:
            host.pause()
            self._later(400.0 + 400.0 * self._random.random(), self._cluster.resume, host.node)
        self._cluster.faults["followers_hung"] += 1
        refused = leader.replica(GROUP).intake.refused
        for number in range(20):
            self._later(8.0 * number, self._send_request_burst, leader, leader.life)
        self._later(300.0, self._count_refused, leader, leader.life, refused)

    def _send_request_burst(self, leader: Host, life: int) -> None:
        if leader.life == life and leader.is_up and leader.replica(GROUP).raft.is_leader:
            for client in self._cluster.workload_clients:
                client.press(leader.node, 6)

    def _count_refused(self, leader: Host, life: int, before: int) -> None:
        if leader.life == life and leader.is_up:
            self._cluster.faults["command_refused"] += leader.replica(GROUP).intake.refused - before
