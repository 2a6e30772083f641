"""Faults in which a node runs on the wrong data: none, an older copy, another cluster's, or an altered state."""

from collections.abc import Callable
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.replica.comparison import StateComparison
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host

FAULT_COUNTERS: Final = ("majority_unmounted", "unmounted_alone", "foreign_data", "older_copy", "state_altered")
COMPARE_INTERVAL_MS: Final = 100.0
_CHECK_INTERVAL_MS: Final = 10.0 * COMPARE_INTERVAL_MS + 500.0
DETECTION_CHECKS_MAX: Final = 4
"""How often to look for the report of a divergence. Each lost message delays it by a comparison's timeout."""


class MountFaults(Injector):
    """Starts a majority, or one node without a peer list, on empty directories, and later on their own again."""

    def begin(self) -> None:
        """Schedule the fault for some time after the bootstrap."""
        is_alone = self._cluster.clock.random("unmounted alone").random() < 0.5
        fault = self._unmount_one if is_alone else self._unmount
        self._cluster.clock.after(self._random.uniform(500.0, 2000.0), self._inject_after_bootstrap, fault)

    def _inject_after_bootstrap(self, fault: Callable[[], None]) -> None:
        """Call `fault` once every node knows the data directories of all nodes.

        Before that, the cluster would accept the empty directory as the node's own, and then refuse the original.
        """
        hosts = self._cluster.hosts
        directories = {node: host.incarnation for node, host in hosts.items()}
        if all(host.replica(GROUP).raft.configurations.oldest.incarnations == directories for host in hosts.values()):
            fault()
        else:
            self._cluster.clock.after(50.0, self._inject_after_bootstrap, fault)

    def _unmount_one(self) -> None:
        """Start an empty node without a peer list, and pause the others for part of its listening period."""
        cluster, random = self._cluster, self._random
        victim = random.choice(cluster.nodes)
        others = [name for name in cluster.nodes if name != victim]
        host = cluster.hosts[victim]
        listening_ms = 4.0 * host.settings.config.election_timeout_max_ms
        mount_own = self._mount_empty(victim)
        cluster.faults["unmounted_alone"] += 1
        for name in others:
            cluster.pause(name)
            cluster.clock.after(random.uniform(0.0, 0.5 * listening_ms), cluster.resume, name)
        host.listening_ms = listening_ms
        self._start_if_down(victim)
        host.listening_ms = 0.0  # its next start is as usual
        cluster.clock.after(2.0 * listening_ms, self._remount_originals, [victim], [mount_own])

    def _unmount(self) -> None:
        cluster, names = self._cluster, self._cluster.nodes
        victims = self._random.sample(names, len(names) // 2 + 1)
        mounts = [self._mount_empty(name) for name in victims]
        cluster.faults["majority_unmounted"] += 1
        for name in victims:
            cluster.clock.after(self._random.uniform(0.0, 100.0), self._start_if_down, name)
        timeout_ms = cluster.hosts[names[0]].settings.config.election_timeout_max_ms
        cluster.clock.after(100.0 + 4.0 * timeout_ms, self._remount_originals, victims, mounts)

    def _mount_empty(self, node: NodeId) -> Callable[[], None]:
        """Replace the disk of `node` with an empty one. Return a function that remounts the original."""
        cluster = self._cluster
        host = cluster.hosts[node]
        disk, incarnation = host.disk, host.incarnation
        cluster.crash(node, losing="nothing")
        put_back = cluster.watch.on_disk_unmounted(node)
        cluster.wipe(node)

        def mount_own() -> None:
            cluster.crash(node, losing="nothing")
            put_back()
            host.renew(disk, incarnation)

        return mount_own

    def _remount_originals(self, victims: list[NodeId], mounts: list[Callable[[], None]]) -> None:
        for mount_own in mounts:
            mount_own()
        for node in victims:
            self._start_if_down(node)


class DiskRollbacks(Injector):
    """Copies a follower's disk, and puts the copy in its place later, as when a machine image is restored."""

    _saved_copy: tuple[NodeId, Callable[[], None]] | None = None

    def inject_older_copy(self) -> None:
        """Copy a follower's disk or, if a copy exists, roll the follower back to it."""
        if self._saved_copy is None:
            self._copy_follower_disk()
        else:
            node, put_back = self._saved_copy
            self._saved_copy = None
            if not self._cluster.hosts[node].leads:
                put_back()

    def _copy_follower_disk(self) -> None:
        cluster = self._cluster
        followers = [host for host in cluster.hosts.values() if host.is_up and not host.leads and not host.disk.own]
        if not followers:
            return
        host = self._random.choice(followers)
        cluster.stop(host.node)
        copy = host.disk.copy()
        cluster.start(host.node)
        remember = cluster.watch.on_disk_copied(host.node)

        def put_back() -> None:
            cluster.crash(host.node, losing="nothing")
            cluster.faults["older_copy"] += 1
            remember()
            host.renew(copy, host.incarnation)
            cluster.start(host.node)

        self._saved_copy = host.node, put_back


class ForeignData(Injector):
    """Adds a node with another cluster's entries of the same terms and indexes, and later wipes and re-adds it."""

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
        self._request(AddLearner(host.node, host.peer_info.peer_address, promote=True), must=True)

    def _remove_then_wipe(self, host: Host) -> None:
        self._request(Remove(host.node), lambda *_: self._wipe_and_rejoin(host), must=True)

    def _wipe_and_rejoin(self, host: Host) -> None:
        cluster = self._cluster
        cluster.wipe(host.node)
        cluster.start(host.node)
        self._request_join(host)
        cluster.faults["foreign_data"] += 1


class StateCorruption(Injector):
    """Corrupts the state of node "a", waits for the divergence to be reported, then wipes and re-adds the node."""

    _is_repaired = False

    def begin(self) -> Callable[[], None]:
        """Schedule the corruption for a time when another node leads. Return the function that waits for the repair."""
        self._cluster.clock.after(self._random.uniform(200.0, 2_000.0), self._corrupt_state)
        return self._wait_repaired

    def _corrupt_state(self) -> None:
        cluster = self._cluster
        host = cluster.hosts["a"]
        if host.leads or not host.is_up:
            self.begin()
            return
        cluster.alter_state(host.node)
        cluster.clock.after(_CHECK_INTERVAL_MS, self._check_divergence_reported, host, DETECTION_CHECKS_MAX)

    def _check_divergence_reported(self, host: Host, checks_left: int) -> None:
        """Check that every node reports `host`, and only `host`, as divergent. Then start the repair."""
        for other in self._cluster.hosts.values():
            if list(_comparison(other).differing) != [host.node]:
                if checks_left > 1:
                    check = self._check_divergence_reported
                    self._cluster.clock.after(_CHECK_INTERVAL_MS, check, host, checks_left - 1)
                    return
                named = ", ".join(_comparison(other).differing) or "nobody"
                raise InvariantBroken("a difference is noticed", f"{host.node} was altered, {other.node} names {named}")
        self._cluster.faults["state_altered"] += 1
        self._request(Remove(host.node), lambda *_: self._wipe_and_rejoin(host.node), must=True)

    def _wipe_and_rejoin(self, node: NodeId) -> None:
        cluster = self._cluster
        cluster.wipe(node)
        cluster.start(node)
        request = AddLearner(node, cluster.hosts[node].peer_info.peer_address, promote=True)
        self._request(request, lambda *_: setattr(self, "_is_repaired", True), must=True)

    def _wait_repaired(self) -> None:
        """Wait until the node is re-added and no node reports a divergence."""
        hosts = self._cluster.hosts.values()
        self._cluster.wait_until(
            lambda: self._is_repaired and not any(_comparison(host).differing for host in hosts), "state that is mended"
        )


def _comparison(host: Host) -> StateComparison:
    return host.replica(GROUP).comparison
