"""Nodes inside a blocking program: restore() and LocalCluster.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

import os
from collections.abc import Iterable
from typing import Self, Unpack

from aegis_replication._base.ids import NodeId
from aegis_replication._base.loop_thread import background_thread
from aegis_replication._classes.api import StateMachine
from aegis_replication._client.arguments import TIMEOUT_SECONDS
from aegis_replication._core.consensus.cluster_settings import DefaultLevel
from aegis_replication._core.protocol.backup_head import OnBackup
from aegis_replication._server import local
from aegis_replication._server.assembly import MachineLike
from aegis_replication._server.node import Node
from aegis_replication._server.offline.restoring import Restored
from aegis_replication.config.arguments import ConfigLike
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.sharding import ShardCount
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.map import Strategy
from aegis_replication.storage.base import StoreKind
from aegis_replication.sync._starting import enter_or_close
from aegis_replication.sync._twin import GeneratedTwin
from aegis_replication.sync.client import Client
from aegis_replication.sync.database import Database as Database
from aegis_replication.sync.database import open as open


class LocalCluster(GeneratedTwin):
    """A cluster of real nodes in this process, for tests and notebooks.

        with sync.LocalCluster(3) as cluster:
            db = cluster.client()
            db.put("k", "1")
            cluster.kill(cluster.wait_leader())
            db.put("k", "2")  # another node leads now

    The nodes are called n1, n2 and so on, and are connected in memory. When the block begins, they have a leader.

    * `size`: 1 to 9 nodes that bootstrap the cluster; `add_node` starts more.
    * `config`: a configuration file, or the result of `load_config`. As in `open`, it supplies the omitted arguments.
      The cluster names, places and connects its nodes itself, so it ignores [cluster], [transport], and all of [node]
      except `machines` and `state_machine`.
    * `directory`: keep the nodes' data on disk in this directory. Without it, their disks are in memory, and survive
      `stop` and `kill`.
    * `machines`: StateMachine classes to replicate in addition to the keys, for `instance` and `machine`; the same on
      all nodes.
    * `state_machine`: what to replicate instead of keys and values: a StateMachine class, a StorageEngine class, or
      `PerReplica(factory)`. Only the last two can have `shards`, which split only if the engine is `Splittable`.
      With `shard_by`, the `shards` of a new cluster default to "auto".
    * `shards`: spread the keys over this many Raft groups, or pass "auto" or `Sharding(...)`. The nodes are on the
      hosts h1, h2 and so on, and `leader` is that of the catalog.
    * `timeout`: the default timeout of a client's call, in seconds.
    * `consistency_level`, `value_bytes`: explicit settings of the initial nodes, which the cluster adopts.
    * `store`: "disk" keeps the keys and values in RocksDB, as in `open`. It needs `directory`.
    * `seed`: the random seed of the election timeouts.
    * Further arguments are those of RaftConfig, such as `election_timeout=(150, 300)`.
    """

    _inner: "local.LocalCluster"

    def __init__(
        self,
        size: int = 3,
        *,
        config: ConfigLike = None,
        directory: str | os.PathLike[str] | None = None,
        state_machine: MachineLike = None,
        machines: Iterable[type[StateMachine]] = (),
        shards: ShardCount | Sharding | None = None,
        timeout: float = TIMEOUT_SECONDS,
        seed: int | None = None,
        store: StoreKind = "auto",
        consistency_level: DefaultLevel | None = None,
        value_bytes: int | None = None,
        **raft: Unpack[RaftOptions],
    ) -> None:
        self._inner = local.LocalCluster(
            size,
            config=config,
            directory=directory,
            state_machine=state_machine,
            machines=machines,
            shards=shards,
            timeout=timeout,
            seed=seed,
            store=store,
            consistency_level=consistency_level,
            value_bytes=value_bytes,
            **raft,
        )
        self._thread = background_thread()

    def __enter__(self) -> Self:
        enter_or_close(self._thread, self._inner)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._thread.call_close(self._inner.__aexit__(kind, error, traceback))

    def close(self) -> None:
        """Close all clients and stop all nodes."""
        self._thread.call_close(self._inner.close())

    def client(self, *, timeout: float | None = None, token: str = "") -> Client:
        """Return a new client of this cluster. It is closed with the cluster, unless you close it earlier.

        With `token`, the client acts as that user. Without one, it has full access.
        """
        return Client.around(self._inner.client(timeout=timeout, token=token), self._thread)

    @property
    def nodes(self) -> dict[NodeId, Node]:
        """The running nodes, by name."""
        return self._thread.call_function(lambda: self._inner.nodes)

    @property
    def leader(self) -> NodeId | None:
        """The name of the leader, or None while there is none. `wait_leader` waits for one."""
        return self._thread.call_function(lambda: self._inner.leader)

    def wait_leader(self, *, timeout: float | None = None) -> NodeId:
        """Wait until a majority follows a leader, and return the leader's name.

        Raises Unavailable, with the reason, after `timeout` seconds, which defaults to the cluster's timeout.
        """
        return self._thread.call(self._inner.wait_leader(timeout=timeout))

    def add_node(self) -> NodeId:
        """Start one more node, and return its name when it is a member. Shards then move to it automatically.

            name = cluster.add_node()  # "n4"

        Raises the same errors as `Client.add_node`.
        """
        return self._thread.call(self._inner.add_node())

    def start(self, node: NodeId) -> Node:
        """Restart a stopped or killed node with its existing data, and return it."""
        return self._thread.call(self._inner.start(node))

    def stop(self, node: NodeId) -> None:
        """Stop a node gracefully. If it leads, it first transfers leadership to another voter."""
        self._thread.call(self._inner.stop(node))

    def kill(self, node: NodeId) -> None:
        """Stop a node immediately, as `kill -9` does. All acknowledged writes remain on its disk."""
        self._thread.call(self._inner.kill(node))

    def partition(self, *sides: Iterable[NodeId]) -> None:
        """Cut all connections between groups of nodes; `heal` restores them.

            cluster.partition(["n1"])  # n1 alone, and all others together

        Nodes that aren't named form one more group. Clients still reach all nodes.
        """
        self._thread.call_function(self._inner.partition, *sides)

    def heal(self) -> None:
        """Restore all connections that `partition` has cut."""
        self._thread.call_function(self._inner.heal)


def restore(
    backup: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    cluster: str,
    node_id: int | str = "n1",
    state_machine: MachineLike = None,
    nodes: Iterable[int | str] = (),
    shards: ShardCount | Sharding | None = None,
    strategy: Strategy | None = None,
    same_cluster: bool = False,
    ignore_clock: bool = False,
    on_progress: OnBackup | None = None,
) -> Restored:
    """Create a new data directory at `path` from `backup`, which `Client.backup` wrote, or an SQLite file.

        sync.restore("orders.backup", "restored", cluster="orders-2")
        with sync.open("restored") as db:
            print(db.count())

    The directory is the first node of a new cluster, which other nodes can join. Open it with the same `node_id` as
    here. The name must be new, because nodes of the old cluster would mistake the new cluster for their own. If they
    are gone permanently, `same_cluster=True` allows the old name.

    An ordinary SQLite file needs its `SQLiteEngine` as `state_machine`, and room for two copies in TMPDIR. It is only
    read, and its tables take the place of those that `schema` would make. Raises InvalidArgument, with a note for each
    broken foreign key and each feature that the engine refuses. With `shard_by`, the file must also follow its rules,
    and `shards` defaults to "auto". A backup needs no `state_machine`.

    `on_progress` is called from another thread, with the work done and the total of each step.

    `shards` or `strategy` turns a backup without shards into a sharded cluster. The shards can be spread over
    several initial voters: make the same call for each of `nodes`, and open them with each other as `peers`.

    Raises InvalidArgument if this machine's clock is over a minute before the backup's time. If it is the backup's
    time that is wrong, pass `ignore_clock=True`.

    Returns what was restored. Raises StorageError, and changes nothing, if `path` isn't empty, and CorruptRecord if the
    backup is damaged.
    """
    return background_thread().call(
        local.restore(
            backup,
            path,
            cluster=cluster,
            node_id=node_id,
            state_machine=state_machine,
            nodes=nodes,
            shards=shards,
            strategy=strategy,
            same_cluster=same_cluster,
            ignore_clock=ignore_clock,
            on_progress=on_progress,
        )
    )
