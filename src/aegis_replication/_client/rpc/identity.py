"""Pin a client to the cluster that it reached first, even if another cluster takes over an address."""

from aegis_replication._core.protocol.wire import RUNS_INSTANCES, Hello
from aegis_replication.errors import Refused, Unavailable


class ClusterIdentity:
    """The name, kind and id of a client's cluster, each pinned by the first node that reports it.

    The cluster id distinguishes clusters of the same name. Nodes of earlier versions report none. A cluster that
    keeps its id may gain shards, but never loses them.
    """

    def __init__(self) -> None:
        self._name: str | None = None
        self.is_sharded: bool | None = None  # None: no node has answered yet
        self.has_instances = False
        self.cluster_id = 0  # 0: not known yet

    def check(self, address: str, hello: Hello, cluster_id: int) -> None:
        """Raise Refused if the node at `address` belongs to another cluster; otherwise pin what the node reports.

        Raises Unavailable if the cluster has gained shards, and that node has not followed yet.
        """
        is_same_id = cluster_id == self.cluster_id != 0
        if is_same_id and self.is_sharded and not hello.is_sharded:
            raise Unavailable(f"{address} is still enabling shards")
        if self._name not in (None, hello.cluster):
            other = f"the cluster {hello.cluster!r}, not to {self._name!r}"
        elif self.is_sharded not in (None, hello.is_sharded) and not is_same_id:
            other = f"a cluster {'with' if hello.is_sharded else 'without'} shards"
        elif cluster_id and self.cluster_id not in (0, cluster_id):
            other = f"another cluster named {hello.cluster!r} (a new, restored or recovered one)"
        else:
            self._name, self.is_sharded = hello.cluster, hello.is_sharded
            self.cluster_id = self.cluster_id or cluster_id
            self.has_instances |= hello.is_sharded or bool(hello.features & RUNS_INSTANCES)
            return
        raise Refused(
            f"{address} belongs to {other}, unlike the first node that this client reached: check the addresses, and "
            "create a new client"
        )
