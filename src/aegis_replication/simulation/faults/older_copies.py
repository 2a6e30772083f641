"""Fault: a follower's directory is rolled back to an older copy, as when a machine image is restored."""

from collections.abc import Callable
from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication.simulation.cluster import Cluster

OLDER_COPY: Final = "older_copy"

COUNTED: Final = ("older_copy",)


class OlderCopies:
    """Copies a follower's disk, and puts the copy in its place later."""

    __slots__ = ("_cluster", "_copied", "_random")

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        self._copied: tuple[NodeId, Callable[[], None]] | None = None

    def begin(self) -> None:
        """Copy a follower's disk or, if a copy exists, roll the follower back to it."""
        if self._copied is None:
            self._copy()
        else:
            node, put_back = self._copied
            self._copied = None
            if not self._cluster.hosts[node].leads:
                put_back()

    def _copy(self) -> None:
        cluster = self._cluster
        followers = [host for host in cluster.hosts.values() if host.is_up and not host.leads and not host.disk.own]
        if not followers:
            return
        host = self._random.choice(followers)
        cluster.stop(host.node)
        copy = host.disk.copy()
        cluster.start(host.node)
        remember = cluster.watch.copied(host.node)

        def put_back() -> None:
            cluster.crash(host.node, losing="nothing")
            cluster.faults["older_copy"] += 1
            remember()
            host.renew(copy, host.incarnation)
            cluster.start(host.node)

        self._copied = host.node, put_back
