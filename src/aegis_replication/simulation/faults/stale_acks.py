"""Fault: stale acknowledgements reach a leader when it leads again in a later term."""

from random import Random
from typing import Final

from aegis_replication._core.protocol.admin import AdminRequest, Transfer
from aegis_replication.simulation.clock import Agenda
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.operator import Operator, Task

ECHO: Final = "echo"

COUNTED: Final = ("acknowledgement_echoed",)


class StaleAcks:
    """Captures a follower's messages to a minority leader, and replays them when that node leads in a later term.

    The two nodes accumulate a tail that the majority later overwrites. Clients are paused meanwhile, so the new log
    stays short and the old acknowledgements refer to indexes that now hold different entries.
    """

    __slots__ = ("_agenda", "_cluster", "_kept", "_later", "_operator", "_random", "is_under_way")

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster = cluster
        self._random = random
        self._operator: Operator | None = None
        self._kept: list[bytes] = []
        self._agenda = Agenda(cluster.clock)
        self._later = self._agenda.later
        # Whether the scenario is in progress. Other faults would disturb it.
        self.is_under_way = False

    def begin(self) -> None:
        """Partition the leader and one follower from the rest, and send the leader many requests."""
        cluster = self._cluster
        leading = [host for host in cluster.hosts.values() if host.is_up and host.replica(GROUP).raft.is_leader]
        if len(leading) != 1 or self.is_under_way:
            return
        leader = leading[0]
        term, timeout_ms = leader.replica(GROUP).raft.term, leader.settings.config.election_timeout_max_ms
        follower, *others = self._random.sample([name for name in cluster.nodes if name != leader.node], 4)
        self.is_under_way, self._kept = True, []
        cluster.network.keep(follower, leader.node, self._kept)
        cluster.partition([leader.node, follower], others)
        for number in range(15):
            self._later(4.0 * number, self._press, leader)
        self._later(64.0, self._quiet, True)
        self._later(64.0 + 3.0 * timeout_ms, cluster.heal)
        self._later(64.0 + 5.0 * timeout_ms, self._ask_to_lead, leader)
        self._later(
            64.0 + 5.0 * timeout_ms, self._repeat_when_leading, leader, follower, others, term, 8.0 * timeout_ms
        )

    def _ask_to_lead(self, leader: Host) -> None:
        if self._operator is None:
            self._operator = self._cluster.add_operator()
        if self._operator.is_idle:
            self._operator.do(Task([Transfer(leader.node)], self._on_transferred, must=False))

    def _on_transferred(self, request: AdminRequest, done: bool) -> None:
        """Ignore the outcome; `_repeat_when_leading` polls the node's role."""

    def _repeat_when_leading(
        self, leader: Host, follower: str, others: list[str], term: int, remaining_ms: float
    ) -> None:
        cluster = self._cluster
        is_leading = leader.is_up and leader.replica(GROUP).raft.is_leader and leader.replica(GROUP).raft.term > term
        if not is_leading and remaining_ms > 0:
            self._later(0.5, self._repeat_when_leading, leader, follower, others, term, remaining_ms - 0.5)
            return
        timeout_ms = leader.settings.config.election_timeout_min_ms
        if is_leading:  # leave the leader connected to only one peer
            for other in (follower, *others[1:]):
                cluster.network.split([leader.node], [other])
            self._quiet(False)
            for number in range(12):
                self._later(4.0 * number, self._press, leader)
                self._later(4.0 * number + 2.0, self._repeat, leader, follower)
        self._later(timeout_ms, self._end)

    def _repeat(self, leader: Host, follower: str) -> None:
        if leader.is_up:
            for packet in self._kept:
                leader.receive(follower, packet)
            self._cluster.faults["acknowledgement_echoed"] += len(self._kept)

    def _end(self) -> None:
        self._cluster.network.keep_nothing()
        self._cluster.heal()
        self._quiet(False)
        self.is_under_way = False

    def _press(self, host: Host) -> None:
        for client in self._cluster.clients.values():
            if client.index > 0:
                client.press(host.node, 1)

    def _quiet(self, is_quiet: bool) -> None:
        for client in self._cluster.clients.values():
            if client.index > 0 and client.stopped != is_quiet:
                client.stopped = is_quiet
                if is_quiet:
                    client.crash()  # otherwise it would retry its requests on the majority side
                else:
                    client.begin()

    def settle(self) -> None:
        """Cancel the scenario and resume the clients."""
        self._agenda.is_over = True
        self._cluster.network.keep_nothing()
        if self._operator is not None:
            self._operator.cancel_optional()
        if self.is_under_way:
            self._quiet(False)
