"""Fault: a node is added that holds another cluster's data, with entries of the same terms and indexes."""

from random import Random
from typing import Final

from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.operator import Task

FAULT_COUNTERS: Final = ("foreign_data",)


class ForeignData:
    """Adds a node with foreign data, and later removes, wipes and re-adds it."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._operator = cluster.add_operator()

    def begin(self) -> None:
        """Schedule the fault for after the bootstrap, which would otherwise wait for the new node."""
        cluster = self._cluster
        has_begun = all(host.engine.origin for host in cluster.hosts.values())
        cluster.clock.after(self._random.uniform(10.0, 200.0), self._add_foreign_node if has_begun else self.begin)

    def _add_foreign_node(self) -> None:
        """Add a node from another three-node cluster, whose other two nodes share names with nodes here."""
        cluster = self._cluster
        namesakes = cluster.nodes[:2]
        host = cluster.add_node()
        config = host.settings.config
        other = Cluster(
            [host.node, *namesakes],
            seed=self._random.getrandbits(32),
            config=config,
            segment_bytes=cluster.segment_bytes,
        )
        other.wait_until(lambda: all(each.engine.origin for each in other.hosts.values()), "cluster that knows itself")
        # Until its cluster id is durable, a directory can't be recognized as foreign.
        other.wait_until(lambda: other.hosts[host.node].replica(GROUP).raft._state.is_term_durable, "stored cluster id")
        other.crash(host.node, losing="unsynced")
        cluster.wipe(host.node)
        cluster.watch.on_foreign_disk(host.node, other.watch)
        host.renew(other.hosts[host.node].disk, other.hosts[host.node].incarnation)
        cluster.start(host.node)
        self._request_join(host)
        cluster.clock.after(6.0 * config.election_timeout_max_ms, self._remove_then_wipe, host)

    def _request_join(self, host: Host) -> None:
        request = AddLearner(host.node, host.peer_info.peer_address, promote=True)
        self._operator.do(Task([request], lambda asked, done: None, must=True))

    def _remove_then_wipe(self, host: Host) -> None:
        self._operator.do(Task([Remove(host.node)], lambda asked, done: self._wipe_and_rejoin(host), must=True))

    def _wipe_and_rejoin(self, host: Host) -> None:
        cluster = self._cluster
        cluster.wipe(host.node)
        cluster.start(host.node)
        self._request_join(host)
        cluster.faults["foreign_data"] += 1
