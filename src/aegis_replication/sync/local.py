"""A database or a cluster inside a blocking program: open(), restore() and LocalCluster.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Self, Unpack

from aegis_replication._base.ids import NodeId
from aegis_replication._base.loop_thread import background_thread
from aegis_replication._client.arguments import TIMEOUT_SECONDS
from aegis_replication._core.consensus.cluster_settings import DefaultLevel
from aegis_replication._server import local
from aegis_replication._server.assembly import MachineLike
from aegis_replication._server.node import Node
from aegis_replication._server.node.event_streams import BUFFERED_EVENTS_DEFAULT, EventStream
from aegis_replication._server.offline.restoring import Restored
from aegis_replication.config.arguments import ConfigLike
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import NodeFailed
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.map import Strategy
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.storage.base import StoreKind
from aegis_replication.sync._starting import StartingThread, enter_or_close
from aegis_replication.sync._twin import GeneratedTwin
from aegis_replication.sync.client import Client
from aegis_replication.transport.kinds import TransportKind
from aegis_replication.transport.tls import Tls


class Database(Client):
    """An embedded node and the client that is connected to it. Create one with `open`.

    A Database has all methods of Client. If the node fails, for example after a disk error, all calls raise NodeFailed
    immediately, and so does leaving the `with` block.
    """

    _inner: local.Database

    @property
    def node(self) -> Node:
        """The embedded node, as in `db.node.is_leader`. Treat it as read-only."""
        return self._thread.call_function(lambda: self._inner.node)

    @property
    def http_address(self) -> str:
        """The "host:port" of the node's HTTP port for probes and metrics; "" unless `http` was given."""
        return self._thread.call_function(lambda: self._inner.http_address)

    def events(self, *, buffer: int = BUFFERED_EVENTS_DEFAULT, shards: bool = False) -> EventStream:
        """Return an iterator over the node's future events, which are defined in aegis_replication.events.

            for event in db.events():
                if isinstance(event, LeadershipGained):
                    print("leads in term", event.term)

        If more than `buffer` events are unread, the oldest are dropped, and EventsMissed says how many. Leaders,
        members and snapshots of single shards are reported only with `shards=True`.
        """
        return self._thread.call_function(self._inner.events, buffer=buffer, shards=shards)

    def wait_failed(self) -> NodeFailed | None:
        """Wait until the node stops. Return the error if it failed, or None if the database was closed."""
        return self._thread.call(self._inner.wait_failed())

    def start(self) -> Self:
        """Start the node and return the database. Entering the `with` block calls this method.

        Raises StorageError if the directory can't be used, and ConfigError if the settings are invalid or the database
        is already running or closed. A start that fails or is cancelled leaves nothing open, and may be repeated.
        """
        self._thread.call(self._inner.start())
        return self

    def close(self) -> None:
        """Close the client and stop the node. Leaving the `with` block calls this method.

        A node that leads first transfers leadership to another voter, for at most three election timeouts. It then
        finishes an overdue snapshot or compaction, so that short runs don't grow its directory.

        All acknowledged writes are on the node's disk.
        """
        self._thread.call_close(self._inner.close())

    def __enter__(self) -> Self:
        enter_or_close(self._thread, self._inner)
        return self


class LocalCluster(GeneratedTwin):
    """A cluster of real nodes in this process, for tests and notebooks.

        with sync.LocalCluster(3) as cluster:
            db = cluster.client()
            db.put("k", "1")
            cluster.kill(cluster.wait_leader())
            db.put("k", "2")  # another node leads now

    The nodes are called n1, n2 and so on, and are connected in memory. When the block begins, they have a leader.

    * `size`: 1 to 9 nodes that bootstrap the cluster; `add_node` starts more.
    * `directory`: keep the nodes' data on disk in this directory. Without it, their disks are in memory, and survive
      `stop` and `kill`.
    * `machines`: StateMachine classes to replicate in addition to the keys, for `instance` and `machine`; the same on
      all nodes.
    * `state_machine`: a StateMachine class to replicate instead of keys and values.
    * `shards`: spread the keys over this many Raft groups, or pass "auto" or `Sharding(...)`. The nodes are on the
      hosts h1, h2 and so on, and `leader` is that of the catalog.
    * `timeout`: the default timeout of a client's call, in seconds.
    * `consistency_level`, `value_bytes`: explicit settings of the initial nodes, which the cluster adopts.
    * `store`: "disk" keeps the keys and values in RocksDB, as in `open`. It needs `directory`.
    * `seed`: the random seed of the election timeouts.
    * Further arguments are those of RaftConfig, such as `election_timeout=(150, 300)`.
    """

    _inner: local.LocalCluster

    def __init__(
        self,
        size: int = 3,
        *,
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


def open(
    path: str | os.PathLike[str] | None = None,
    *,
    shared: bool = False,
    config: ConfigLike = None,
    node_id: int | str | None = None,
    peers: Iterable[int | str] | Mapping[int, str] | Mapping[str, str] = (),
    listen: str = "",
    advertise: str = "",
    peer_listen: str = "",
    peer_advertise: str = "",
    http: str = "",
    cluster: str | None = None,
    state_machine: MachineLike = None,
    store: StoreKind = "auto",
    machines: Iterable[type[StateMachine]] = (),
    own_thread: bool = False,
    transport: TransportKind | None = None,
    tls: Tls | None = None,
    token: str = "",
    insecure: bool = False,
    join: str | Iterable[str] = (),
    joins: bool = False,
    shards: ShardCount | Sharding | None = None,
    host: str = "",
    zone: str = "",
    timeout: float = TIMEOUT_SECONDS,
    consistency_level: DefaultLevel | None = None,
    value_bytes: int | None = None,
    **raft: Unpack[RaftOptions],
) -> Database:
    """Return an embedded database: a node that runs in this process, and a client that is connected to it.

        with sync.open("data") as db:
            db.put("greeting", "hello")

    Without `path`, the data is kept in memory until the block ends. With `path`, every acknowledged write is durable in
    that directory and is recovered at the next start. Only one process at a time can use a directory, unless all of
    them pass `shared=True`.

    With `shared=True`, any number of processes on this machine, such as web workers, use `path` at once. The first call
    starts the node in a process of its own, which ends after the last of them. Each may end or fork at any time. The
    node imports the classes of `machines`, and takes no arguments for peers, ports or TLS.

    Instead of using a block, you can call `start` and `close`. A database of the blocking API also starts by itself at
    its first call, which then raises the errors of `start`.

    `config` is the configuration file of `aegis node start`, or the result of `load_config`. It supplies all omitted
    arguments, including `path`. Its settings for logging and the event loop are ignored.

    A single node needs no ports. To run it as part of a cluster:

    * `node_id`: the node's name in its cluster, "n1" by default; a number is converted to text.
    * `peers`: all nodes of the cluster, this one included, each with its "host:port" for peers, such as `{"n1":
      "10.0.0.1:7481", ...}`. Give all of them at every start: new nodes bootstrap a cluster, or join the one that
      their peers already form. For nodes in one process, a list of names is enough.
    * `listen`: the "host:port" for remote clients. Required if `peers` have addresses.
    * `cluster`: the cluster's name. Nodes and clients of other clusters are rejected. The default is the name in the
      directory or that of the cluster at `join`, and "aegis" for a new cluster.
    * `join`: instead of `peers`, client addresses of a running cluster. The start waits until this node has joined.
    * `joins=True`: do not bootstrap a cluster, and wait until a running one adds this node (`add_node`,
      `replace_node`). `peers` needs only this node's own address then.
    * `transport`: "grpc" for peers and clients over HTTP/2; with "both", TCP clients are also accepted.
    * `tls`: the node's certificate, as `Tls("certs/n1.crt")`, for all its ports and connections.
    * `token`: make the calls as this user. Without it, calls have admin rights; if the cluster has users, nodes in
      other processes then accept them only with `tls`.
    * `insecure=True`: allow non-loopback addresses without requiring TLS.
    * `peer_listen`: the listen address for peers, if it differs from this node's address in `peers`.
    * `advertise`, `peer_advertise`: the "host:port" advertised to clients and to peers, if it differs from the listen
      address, for example in a container.

    To spread the keys of a new cluster over many Raft groups:

    * `shards`: "auto" to let the cluster choose the number of shards, a minimum number, or `Sharding(...)` with all
      settings; the same on all initial voters, and on a node that `joins`. By default, each shard has three replicas,
      or one on each node while there are fewer. On later starts, the settings in the directory apply.
    * `host`, `zone`: the node's location; the replicas of a shard are spread over both. `host` is this machine's name
      unless given.

    For every node:

    * `machines`: StateMachine classes to replicate in addition to the keys, for `instance` and `machine`; the same on
      all nodes.
    * `state_machine`: a StateMachine class to replicate instead of keys and values.
    * `store`: "disk" keeps the keys and values in RocksDB under `path`, so that they may exceed memory; "memory"
      converts back. By default a directory keeps its store, and a new one uses memory.
    * `own_thread=True`: run the node on an event loop in a separate thread. Otherwise, blocking your loop for longer
      than an election timeout (150 ms) triggers an election.
    * `http`: the "host:port" for probes and Prometheus, as `aegis node start --http` serves them.
    * `consistency_level`, `value_bytes`: this node's default level and value size limit. Without them, it follows the
      cluster's (see `cluster_settings`).
    * `timeout`: the default timeout of a call, in seconds.
    * Further arguments are those of RaftConfig, such as `election_timeout=(150, 300)`.

    Raises ConfigError for invalid settings; starting the database raises StorageError if the directory can't be used.
    """
    return Database.around(
        database := local.open(
            path,
            shared=shared,
            config=config,
            node_id=node_id,
            peers=peers,
            listen=listen,
            advertise=advertise,
            peer_listen=peer_listen,
            peer_advertise=peer_advertise,
            http=http,
            cluster=cluster,
            state_machine=state_machine,
            store=store,
            machines=machines,
            own_thread=own_thread,
            transport=transport,
            tls=tls,
            token=token,
            insecure=insecure,
            join=join,
            joins=joins,
            shards=shards,
            host=host,
            zone=zone,
            timeout=timeout,
            consistency_level=consistency_level,
            value_bytes=value_bytes,
            **raft,
        ),
        StartingThread(database._start_on_demand, shared),
    )


def restore(
    backup: str | os.PathLike[str],
    path: str | os.PathLike[str],
    *,
    cluster: str,
    node_id: int | str = "n1",
    nodes: Iterable[int | str] = (),
    shards: ShardCount | Sharding | None = None,
    strategy: Strategy | None = None,
    same_cluster: bool = False,
) -> Restored:
    """Create a new data directory at `path` from the file `backup`, which `Client.backup` wrote.

        sync.restore("orders.backup", "restored", cluster="orders-2")
        with sync.open("restored") as db:
            print(db.count())

    The directory is the first node of a new cluster, which other nodes can join. Open it with the same `node_id` as
    here. The name must be new, because nodes of the old cluster would mistake the new cluster for their own. If they
    are gone permanently, `same_cluster=True` allows the old name.

    `shards` or `strategy` turns a backup without shards into a sharded cluster. The shards can be spread over
    several initial voters: make the same call for each of `nodes`, and open them with each other as `peers`.

    Returns what was restored. Raises StorageError, and changes nothing, if `path` isn't empty, and CorruptRecord if the
    backup is damaged.
    """
    return background_thread().call(
        local.restore(
            backup,
            path,
            cluster=cluster,
            node_id=node_id,
            nodes=nodes,
            shards=shards,
            strategy=strategy,
            same_cluster=same_cluster,
        )
    )
