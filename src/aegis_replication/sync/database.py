"""An embedded or shared database in a blocking program: open() and Database.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Self, Unpack

from aegis_replication._base.options import BUFFERED_EVENTS_DEFAULT
from aegis_replication._classes.api import StateMachine
from aegis_replication._client.arguments import TIMEOUT_SECONDS
from aegis_replication._core.consensus.cluster_settings import DefaultLevel
from aegis_replication._database import opening, server
from aegis_replication.errors import NodeFailed
from aegis_replication.shard.catalog import Sharding
from aegis_replication.sync._starting import StartingThread, enter_or_close
from aegis_replication.sync.client import Client
from aegis_replication.transport.kinds import TransportKind
from aegis_replication.transport.tls import Tls


class Database(Client):
    """An embedded node and the client that is connected to it. Create one with `open`.

    A Database has all methods of Client. If the node fails, for example after a disk error, all calls raise NodeFailed
    immediately, and so does leaving the `with` block.
    """

    _inner: "opening.Database"

    @property
    def node(self) -> server.Node:
        """The embedded node, as in `db.node.is_leader`. Treat it as read-only."""
        return self._thread.call_function(lambda: self._inner.node)

    @property
    def http_address(self) -> str:
        """The "host:port" of the node's HTTP port for probes and metrics; "" unless `http` was given."""
        return self._thread.call_function(lambda: self._inner.http_address)

    def events(self, *, buffer: int = BUFFERED_EVENTS_DEFAULT, shards: bool = False) -> server.EventStream:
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
        finishes an overdue snapshot or compaction, so that short runs don't grow its directory. It also saves the state
        of a plain storage engine, or of an own machine in memory.

        All acknowledged writes are on the node's disk.

        A `start` that still waits to `join` its cluster raises Unusable.
        """
        self._thread.call_close(self._inner.close())

    def __enter__(self) -> Self:
        enter_or_close(self._thread, self._inner)
        return self


def open(
    path: str | os.PathLike[str] | None = None,
    *,
    shared: bool = False,
    config: server.ConfigLike = None,
    node_id: int | str | None = None,
    peers: Iterable[int | str] | Mapping[int, str] | Mapping[str, str] = (),
    listen: str = "",
    advertise: str = "",
    peer_listen: str = "",
    peer_advertise: str = "",
    http: str = "",
    cluster: str | None = None,
    state_machine: server.MachineLike = None,
    store: server.StoreKind = "auto",
    machines: Iterable[type[StateMachine]] = (),
    own_thread: bool = False,
    transport: TransportKind | None = None,
    tls: Tls | None = None,
    token: str = "",
    insecure: bool = False,
    join: str | Iterable[str] = (),
    joins: bool = False,
    shards: server.ShardCount | Sharding | None = None,
    host: str = "",
    zone: str = "",
    timeout: float = TIMEOUT_SECONDS,
    consistency_level: DefaultLevel | None = None,
    value_bytes: int | None = None,
    memory_bytes: int | None = None,
    **raft: Unpack[server.RaftOptions],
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
    * `state_machine`: what to replicate instead of keys and values: a StateMachine class, a StorageEngine class, or
      `PerReplica(factory)`. Only the last two can have `shards`, which split only if the engine is `Splittable`.
      With `shard_by`, the `shards` of a new database default to "auto".
    * `store`: "disk" keeps the keys and values in RocksDB under `path`, so that they may exceed memory; "memory"
      converts back. By default a directory keeps its store, and a new one uses memory.
    * `own_thread=True`: run the node on an event loop in a separate thread. Otherwise, blocking your loop for longer
      than an election timeout (150 ms) triggers an election.
    * `http`: the "host:port" for probes and Prometheus, as `aegis node start --http` serves them.
    * `consistency_level`, `value_bytes`: this node's default level and value size limit. Without them, it follows the
      cluster's (see `cluster_settings`).
    * `memory_bytes`: the memory that the node's process stays under by refusing more data; by default, the limit of its
      container.
    * `timeout`: the default timeout of a call, in seconds.
    * Further arguments are those of RaftConfig, such as `election_timeout=(150, 300)`.

    Raises ConfigError for invalid settings; starting the database raises StorageError if the directory can't be used.
    """
    return Database.around(
        database := opening.open(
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
            memory_bytes=memory_bytes,
            **raft,
        ),
        StartingThread(database._start_on_demand, shared),
    )
