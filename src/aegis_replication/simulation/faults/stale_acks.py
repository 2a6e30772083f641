"""Fault: stale acknowledgements reach a leader when it leads again in a later term."""

from random import Random
from typing import Final

from aegis_replication._core.protocol.admin import Transfer
from aegis_replication.simulation.clock import Agenda
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.operator import Operator, Task

STALE_ACK_FAULT: Final = "echo"

FAULT_COUNTERS: Final = ("acknowledgement_echoed",)


class StaleAcks:
    """Captures a follower's messages to a minority leader, and replays them when that node leads in a later term.

    The two nodes accumulate a tail that the majority later overwrites. Clients are paused meanwhile, so the new log
    stays short and the old acknowledgements refer to indexes that now hold different entries.
    """

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster = cluster
        self._random = random
        self._operator: Operator | None = None
        self._captured_packets: list[bytes] = []
        self._scheduler = Agenda(cluster.clock)
        self._later = self._scheduler.later
        # Whether the scenario is in progress. Other faults would disturb it.
        self.is_active = False

    def begin(self) -> None:
        """Partition the leader and one follower from the rest, and send the leader many requests."""
        cluster = self._cluster
        leading = [host for host in cluster.hosts.values() if host.is_up and host.replica(GROUP).raft.is_leader]
        if len(leading) != 1 or self.is_active:
            return
        leader = leading[0]
        term, timeout_ms = leader.replica(GROUP).raft.term, leader.settings.config.election_timeout_max_ms
        follower, *others = self._random.sample([name for name in cluster.nodes if name != leader.node], 4)
        self.is_active, self._captured_packets = True, []
        cluster.network.keep(follower, leader.node, self._captured_packets)
        cluster.partition([leader.node, follower], others)
        for number in range(15):
            self._later(4.0 * number, self._send_client_requests, leader)
        self._later(64.0, self._set_clients_paused, True)
        self._later(64.0 + 3.0 * timeout_ms, cluster.heal)
        self._later(64.0 + 5.0 * timeout_ms, self._transfer_leadership_to, leader)
        self._later(
            64.0 + 5.0 * timeout_ms, self._replay_when_leading, leader, follower, others, term, 8.0 * timeout_ms
        )

    def _transfer_leadership_to(self, leader: Host) -> None:
        if self._operator is None:
            self._operator = self._cluster.add_operator()
        if self._operator.is_idle:
            self._operator.do(Task([Transfer(leader.node)], lambda request, done: None, must=False))

    def _replay_when_leading(
        self, leader: Host, follower: str, others: list[str], term: int, remaining_ms: float
    ) -> None:
        cluster = self._cluster
        is_leading = leader.is_up and leader.replica(GROUP).raft.is_leader and leader.replica(GROUP).raft.term > term
        if not is_leading and remaining_ms > 0:
            self._later(0.5, self._replay_when_leading, leader, follower, others, term, remaining_ms - 0.5)
            return
        timeout_ms = leader.settings.config.election_timeout_min_ms
        if is_leading:  # leave the leader connected to only one peer
            for other in (follower, *others[1:]):
                cluster.network.split([leader.node], [other])
            self._set_clients_paused(False)
            for number in range(12):
                self._later(4.0 * number, self._send_client_requests, leader)
                self._later(4.0 * number + 2.0, self._replay_packets, leader, follower)
        self._later(timeout_ms, self._end)

    def _replay_packets(self, leader: Host, follower: str) -> None:
        if leader.is_up:
            for packet in self._captured_packets:
                leader.receive(follower, packet)
            self._cluster.faults["acknowledgement_echoed"] += len(self._captured_packets)

    def _end(self) -> None:
        self._cluster.network.keep_nothing()
        self._cluster.heal()
        self._set_clients_paused(False)
        self.is_active = False

    def _send_client_requests(self, host: Host) -> None:
        for client in self._cluster.workload_clients:
            client.press(host.node, 1)

    def _set_clients_paused(self, is_quiet: bool) -> None:
        for client in self._cluster.workload_clients:
            if client.stopped != is_quiet:
                client.stopped = is_quiet
                if is_quiet:
                    client.crash()  # otherwise it would retry its requests on the majority side
                else:
                    client.begin()

    def settle(self) -> None:
        """Cancel the scenario and resume the clients."""
        self._scheduler.is_over = True
        self._cluster.network.keep_nothing()
        if self._operator is not None:
            self._operator.cancel_optional()
        if self.is_active:
            self._set_clients_paused(False)
