"""Fault: a follower's directory is rolled back to an older copy, as when a machine image is restored."""

from collections.abc import Callable
from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication.simulation.cluster import Cluster

OLDER_COPY: Final = "older_copy"

FAULT_COUNTERS: Final = ("older_copy",)


class DiskRollbacks:
    """Copies a follower's disk, and puts the copy in its place later."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._saved_copy: tuple[NodeId, Callable[[], None]] | None = None

    def begin(self) -> None:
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
