"""Temporary network faults: partitions, slow or flapping links, and packet loss."""

from abc import ABC, abstractmethod

from aegis_replication._base.ids import NodeId
from aegis_replication.simulation.clock import Agenda
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.cluster_state import running
from aegis_replication.simulation.disk import DiskSpeed
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.plan import Plan


class LinkFaults(ABC):
    """The base class of the nemesis: its choice of victims and durations, and its network faults."""

    def __init__(self, cluster: Cluster, plan: Plan) -> None:
        self._cluster, self._plan, self._random = cluster, plan, cluster.clock.random("nemesis")
        self._scheduler = Agenda(cluster.clock)
        self._later = self._scheduler.later
        self._election_timeout_ms = plan.config().election_timeout_max_ms  # the unit of fault durations

    @abstractmethod
    def _corrupt_tail(self, host: Host) -> None:
        """Perhaps corrupt the uncommitted entries of an isolated leader."""

    def _choose_victim(self) -> Host | None:
        """Return a running node, or None. Half of the time the choice is limited to leaders."""
        up = running(self._cluster.hosts)
        leading = [host for host in up if host.leads]
        chosen = leading if leading and self._random.random() < 0.5 else up
        return self._random.choice(chosen) if chosen else None

    def _draw_duration_ms(self) -> float:
        """Draw a fault's duration: usually about an election timeout, occasionally much longer."""
        return self._election_timeout_ms * self._random.choice((0.3, 1.0, 3.0, 8.0)) * self._random.random()

    def partition(self) -> None:
        """Partition the nodes into two sides."""
        nodes = self._cluster.nodes
        self._random.shuffle(nodes)
        cut = self._random.randint(1, max(1, len(nodes) - 1))
        self._cluster.partition(nodes[:cut], nodes[cut:])
        self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def isolate(self) -> None:
        """Cut all links between one node and its peers."""
        if host := self._choose_victim():
            self._cluster.isolate(host.node)
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def isolate_busy_leader(self) -> None:
        """Isolate a leader under client load, so that it accumulates a long uncommitted tail."""
        up = running(self._cluster.hosts)
        leading = [host for host in up if host.leads]
        if leading and len(self._cluster.nodes) > 2:
            host = self._random.choice(leading)
            self._cluster.faults["lonely_leader"] += 1
            self._cluster.isolate(host.node)
            host.pause()  # so that all requests arrive in one turn
            for client in self._cluster.workload_clients:
                client.press(host.node, self._random.randint(1, 12))
            self._later(20.0 * self._random.random(), self._cluster.resume, host.node)
            # Another node leads by then, and the old leader must not serve stale reads.
            self._later(self._election_timeout_ms * (2.0 + 3.0 * self._random.random()), self._send_request_burst, host)
            if self._random.random() < 0.6:  # so that it is still writing when its tail is truncated
                host.disk.speed = DiskSpeed(self._election_timeout_ms * (1.0 + 5.0 * self._random.random()))
                self._later(10.0 * self._election_timeout_ms, self._reset_disk_speed, host)
            self._later(self._election_timeout_ms * (3.0 + 2.0 * self._random.random()), self._corrupt_tail, host)
            self._later(self._election_timeout_ms * (3.0 + 5.0 * self._random.random()), self._cluster.network.heal)

    def _send_request_burst(self, host: Host) -> None:
        for client in self._cluster.workload_clients:
            client.press(host.node, self._random.randint(1, 3))

    def cut_one_way(self) -> None:
        """Cut a node's incoming or outgoing links, or a single link in one direction."""
        if host := self._choose_victim():
            others = [name for name in self._cluster.nodes if name != host.node]
            if others and self._random.random() < 0.4:
                others = self._random.sample(others, 1)
            is_mute = self._random.random() < 0.5
            for other in others:
                self._cluster.cut(*((host.node, other) if is_mute else (other, host.node)))
            if not is_mute:
                self._send_request_burst(host)  # only a later leader can commit these requests
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def partition_into_ring(self) -> None:
        """Connect each node only to its two neighbours, so that no node reaches all others."""
        nodes = self._cluster.nodes
        self._random.shuffle(nodes)
        if len(nodes) > 3:
            for position, node in enumerate(nodes):
                for step in range(2, len(nodes) - 1):
                    self._cluster.network.cut(node, nodes[(position + step) % len(nodes)], kind="partition_ring")
            self._later(2.0 * self._draw_duration_ms(), self._cluster.network.heal)

    def flap_link(self) -> None:
        """Cut and restore one link repeatedly."""
        if len(self._cluster.nodes) > 1:
            one, other = self._random.sample(self._cluster.nodes, 2)
            self._toggle_link(one, other, self._random.randint(4, 10))

    def _toggle_link(self, one: NodeId, other: NodeId, left: int) -> None:
        network = self._cluster.network
        for source, target in ((one, other), (other, one)):
            if left % 2:
                network.mend(source, target)
            else:
                network.cut(source, target, kind="link_flapping")
        if left > 1:
            self._later(self._draw_duration_ms() / 3.0, self._toggle_link, one, other, left - 1)
        else:
            self._cluster.network.heal()

    def slow_link(self) -> None:
        """Add latency to one link in one direction."""
        if len(self._cluster.nodes) > 1:
            one, other = self._random.sample(self._cluster.nodes, 2)
            extra_ms = self._random.choice((20.0, 100.0, 400.0))
            self._cluster.network.slow(one, other, extra_ms)
            self._later(self._draw_duration_ms() * 2.0, self._cluster.network.slow, one, other, 0.0)

    def start_packet_storm(self) -> None:
        """Drop, duplicate and delay packets on all links."""
        network = self._cluster.network
        network.weather = Weather(
            delay_mean_ms=self._random.choice((2.0, 20.0, 60.0)),
            drop=self._random.choice((0.05, 0.2, 0.3)),
            duplicate=self._random.choice((0.0, 0.2, 0.5)),
            straggle=self._random.choice((0.0, 0.1, 0.3)),
        )
        self._later(self._draw_duration_ms() * 2.0, self._end_packet_storm)

    def _end_packet_storm(self) -> None:
        self._cluster.network.weather = self._plan.weather

    def _reset_disk_speed(self, host: Host) -> None:
        host.disk.speed = DiskSpeed(self._plan.flush_ms)
