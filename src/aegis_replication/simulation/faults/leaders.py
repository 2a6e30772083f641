"""Faults in several steps that aim at a leader: overload, long isolation, and stale acknowledgements."""

from random import Random
from typing import Final

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.faults.churn import MembershipChurn
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, running

FAULT_COUNTERS: Final = ("acknowledgement_echoed", "followers_hung", "command_refused", "leader_forsaken")


class Overload(Injector):
    """Pauses a leader's followers while clients send the leader far more than its limit."""

    def inject_pressure(self) -> None:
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
            self._later(8.0 * number, self._overload, leader, leader.life)
        self._later(300.0, self._count_refused, leader, leader.life, refused)

    def _overload(self, leader: Host, life: int) -> None:
        if leader.life == life and leader.is_up and leader.replica(GROUP).raft.is_leader:
            for client in self._cluster.workload_clients:
                client.press(leader.node, 6)

    def _count_refused(self, leader: Host, life: int, before: int) -> None:
        if leader.life == life and leader.is_up:
            self._cluster.faults["command_refused"] += leader.replica(GROUP).intake.refused - before


class IsolatedLeader(Injector):
    """Isolates a leader from its peers but not its clients, and changes the membership meanwhile."""

    def __init__(self, cluster: Cluster, random: Random, churn: MembershipChurn) -> None:
        super().__init__(cluster, random)
        self._churn = churn
        self._is_active = False

    def inject_solitude(self) -> None:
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
            change = random.choice((self._churn.wipe_without_partition, self._churn.inject_change_members))
            self._later(random.uniform(2.0 * timeout_ms, duration_ms), change)
        self._later(4.0 * timeout_ms, self._request_needless_change, leader)
        self._later(duration_ms, self._end)

    def _request_needless_change(self, deposed: Host) -> None:
        """Ask a leader that has a successor for a change that needs no entry. Only a successor may acknowledge it."""
        cluster = self._cluster
        successor = cluster.current_leader(GROUP)
        if successor is None or successor == deposed.node or not deposed.leads or not self._is_operator_idle:
            return
        term = cluster.hosts[successor].replica(GROUP).raft.term
        self._operator = operator = self._operator or cluster.add_operator()

        def check(request: object, is_done: bool) -> None:
            if is_done and (answered := operator.answer["term"]) < term:
                detail = f"the leader of term {answered} acknowledges {request}, which was sent in term {term}"
                raise InvariantBroken("a deposed leader acknowledges no change", detail)

        operator.target = deposed.node
        self._request(Remove("stranger"), check)

    def _end(self) -> None:
        self._is_active = False
        self._cluster.network.heal()


class StaleAcks(Injector):
    """Captures a follower's messages to a minority leader, and replays them when that node leads in a later term.

    The two nodes accumulate a tail that the majority later overwrites. Clients are paused meanwhile, so the new log
    stays short and the old acknowledgements refer to indexes that now hold different entries.
    """

    def __init__(self, cluster: Cluster, random: Random) -> None:
        super().__init__(cluster, random)
        self._captured_packets: list[bytes] = []
        # Whether the scenario is in progress. Other faults would disturb it.
        self.is_active = False

    def inject_echo(self) -> None:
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
        if self._is_operator_idle:
            self._request(Transfer(leader.node))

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

    def stop(self) -> None:
        """Cancel the scenario and resume the clients."""
        super().stop()
        self._cluster.network.keep_nothing()
        if self.is_active:
            self._set_clients_paused(False)
