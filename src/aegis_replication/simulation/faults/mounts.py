"""Fault: a majority of the nodes, or one node without a peer list, starts with its data volume unmounted."""

from collections.abc import Callable
from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication.simulation.cluster import Cluster

FAULT_COUNTERS: Final = ("majority_unmounted", "unmounted_alone")


class MountFaults:
    """Starts nodes on empty directories, and after a while on their own again."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random

    def begin(self) -> None:
        """Schedule the fault for some time after the bootstrap."""
        is_alone = self._cluster.clock.random("unmounted alone").random() < 0.5
        fault = self._unmount_one if is_alone else self._unmount
        self._cluster.clock.after(self._random.uniform(500.0, 2000.0), fault)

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
        self._start(victim)
        host.listening_ms = 0.0  # its next start is as usual
        cluster.clock.after(2.0 * listening_ms, self._remount_originals, [victim], [mount_own])

    def _unmount(self) -> None:
        cluster, names = self._cluster, self._cluster.nodes
        victims = self._random.sample(names, len(names) // 2 + 1)
        mounts = [self._mount_empty(name) for name in victims]
        cluster.faults["majority_unmounted"] += 1
        for name in victims:
            cluster.clock.after(self._random.uniform(0.0, 100.0), self._start, name)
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
            self._start(node)

    def _start(self, node: NodeId) -> None:
        if self._cluster.hosts[node].state == "down":
            self._cluster.start(node)
