"""Databases inside a program: `open` and `restore`, and `LocalCluster` for tests and notebooks."""

import asyncio
import contextlib
import os
import time
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import combinations, product
from pathlib import Path
from random import Random, SystemRandom
from typing import Final, Self, Unpack

from msgspec.structs import replace

from aegis_replication._base.forks import notice_fork, used_after_fork_error
from aegis_replication._base.ids import CATALOG_GROUP, NodeId
from aegis_replication._base.ids import parse_node_id as make_node_id
from aegis_replication._base.lifecycle import LifecycleLock, run_shielded
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._client.arguments import TIMEOUT_SECONDS
from aegis_replication._client.client import Client, TcpDialer
from aegis_replication._client.coordination.lease_requests import wait_expired
from aegis_replication._client.rpc.calls import why_leaderless
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._client.rpc.tokens import Login
from aegis_replication._client.sharing.client import SharedClient
from aegis_replication._client.sharing.dialer import SharedDialer
from aegis_replication._client.sharing.wishes import not_shared_error, wishes_of
from aegis_replication._core.consensus.cluster_settings import DefaultLevel
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.sharding.engine import ShardedEngine
from aegis_replication._server.assembly import LocalPorts, MachineLike, NodeParts, checked_parts
from aegis_replication._server.assembly import make_node as make_node
from aegis_replication._server.embedded import EmbeddedNode, embed, raise_failure
from aegis_replication._server.joining import should_join_as_voter
from aegis_replication._server.local_reads import LocalReads
from aegis_replication._server.node import Node
from aegis_replication._server.node.event_streams import BUFFERED_EVENTS_DEFAULT, EventStream
from aegis_replication._server.offline.restoring import Restored
from aegis_replication._server.offline.restoring import restore as restore_backup
from aegis_replication.config.arguments import ConfigLike, config_from_arguments, config_from_raft
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.remembered import directory_of
from aegis_replication.config.sharding import ShardCount
from aegis_replication.errors import AegisError, ConfigError, InvalidArgument, NodeFailed, Unavailable, WrongIdentity
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.map import Strategy
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine._user.instance_classes import check_classes
from aegis_replication.state_machine.key_value import key_value_of
from aegis_replication.storage.base import StoreKind
from aegis_replication.storage.directory import absolute_path, has_identity, read_identity
from aegis_replication.storage.files import RealFiles
from aegis_replication.transport.kinds import TransportKind, dialed_by
from aegis_replication.transport.memory import MemoryNetwork
from aegis_replication.transport.tls import Tls

CLUSTER_SIZE_MAX: Final = 9
START_SECONDS: Final = 60.0  # for the first election; even a machine that is short of everything manages in that time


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
) -> "Database":
    """Return an embedded database: a node that runs in this process, and a client that is connected to it.

        async with aegis.open("data") as db:
            await db.put("greeting", "hello")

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
    arguments = {
        "cluster.node_id": node_id,
        "cluster.name": cluster,
        "cluster.join": join,
        "node.data": path,
        "node.listen": listen,
        "node.advertise": advertise,
        "node.peer_listen": peer_listen,
        "node.peer_advertise": peer_advertise,
        "node.http": http,
        "node.host": host,
        "node.zone": zone,
        "node.tls": tls,
        "node.insecure": insecure,
        "sharding": shards,
        "transport.kind": transport,
        "storage.store": None if store == "auto" else store,
        "replication.consistency_level": consistency_level,
        "limits.value_bytes": value_bytes,
    }
    if shared:
        if path is None or not directory_of(path):
            raise ConfigError("shared=True needs a directory: give one, as in open('data', shared=True)")
        if others := [name for name, value in (("config", config), ("peers", peers), ("joins", joins)) if value]:
            raise not_shared_error(others[0])
        wishes = wishes_of(arguments, raft, machines := check_classes(machines), state_machine)
        checked = config_from_arguments(None, arguments, (), raft)
        checked_parts(checked, NodeParts(storage=path, state_machine=state_machine, machines=machines))
        return _SharedDatabase(SharedDialer(absolute_path(os.fspath(path)), wishes), checked.node_id, timeout, token)
    member = embed(
        config_from_arguments(config, arguments, peers, raft, joins=joins),
        NodeParts(storage=path, state_machine=state_machine, machines=machines, joins=joins, join_token=token),
    )
    return Database(member, own_thread=own_thread, timeout=timeout, token=token)


async def restore(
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

        await aegis.restore("orders.backup", "restored", cluster="orders-2")
        async with aegis.open("restored") as db:
            print(await db.count())

    The directory is the first node of a new cluster, which other nodes can join. Open it with the same `node_id` as
    here. The name must be new, because nodes of the old cluster would mistake the new cluster for their own. If they
    are gone permanently, `same_cluster=True` allows the old name.

    `shards` or `strategy` turns a backup without shards into a sharded cluster. The shards can be spread over
    several initial voters: make the same call for each of `nodes`, and open them with each other as `peers`.

    Returns what was restored. Raises StorageError, and changes nothing, if `path` isn't empty, and CorruptRecord if the
    backup is damaged. A cancellation takes effect after the restore has ended.
    """
    restoring = partial(
        restore_backup,
        backup,
        path,
        cluster=cluster,
        node=make_node_id(node_id),
        now_ms=time.time_ns() // 1_000_000,
        random=SystemRandom(),
        nodes=nodes,
        shards=shards,
        strategy=strategy,
        same_cluster=same_cluster,
    )
    return await in_thread(restoring)


class Database(LocalReads, Client):
    """An embedded node and the client that is connected to it. Create one with `open`.

    A Database has all methods of Client. If the node fails, for example after a disk error, all calls raise NodeFailed
    immediately, and so does leaving the `async with` block.
    """

    def __init__(
        self, member: EmbeddedNode, *, own_thread: bool = False, timeout: float = TIMEOUT_SECONDS, token: str = ""
    ) -> None:
        config = member.config
        cluster = "" if config.cluster.join and not config.names_cluster else config.cluster.name  # "": any
        dialer = TcpDialer(cluster, member.parts.credentials, kind=dialed_by(config.transport.kind))
        endpoints = [member.id] if config.peer_listen else [member.id, *config.peers]
        login = Login(token, insecure=True)  # the node itself refuses to leave this machine unencrypted
        super().__init__(LocalDialer(member.local_ports, dialer), endpoints, login=login, timeout=timeout)
        self._exchange.refuse(_not_started_error)
        self._member, self._replicas.preferred = member, member.id
        self._member.on_failed = self._on_node_failed
        self._thread = LoopThread(f"aegis-{member.id}") if own_thread else None
        self._loop: asyncio.AbstractEventLoop | None = None  # on which the database was started; None: not yet
        self._node_ended: asyncio.Future[NodeFailed | None]  # set when the node has ended; made by `start`
        self._is_closed = False
        self._has_started = False  # whether a start has ever succeeded
        self._awaits_start_call = False  # whether the node was started on demand, and `start` hasn't been called since
        self._process = os.getpid()
        self._starting: asyncio.Task[None] | None = None  # a start on demand that is under way
        self._starting_process = 0
        self._lifecycle_lock = LifecycleLock()

    @property
    def node(self) -> Node:
        """The embedded node, as in `db.node.is_leader`. With `own_thread`, treat it as read-only."""
        return self._member.node

    @property
    def http_address(self) -> str:
        """The "host:port" of the node's HTTP port for probes and metrics; "" unless `http` was given."""
        port = self._member.http_port
        return "" if port is None else port.address

    def events(self, *, buffer: int = BUFFERED_EVENTS_DEFAULT, shards: bool = False) -> EventStream:
        """Return an iterator over the node's future events, which are defined in aegis_replication.events.

            async for event in db.events():
                if isinstance(event, LeadershipGained):
                    print("leads in term", event.term)

        If more than `buffer` events are unread, the oldest are dropped, and EventsMissed says how many. Leaders,
        members and snapshots of single shards are reported only with `shards=True`. Raises ConfigError before the first
        start.
        """
        return self.node.events(buffer=buffer, shards=shards)

    async def wait_failed(self) -> NodeFailed | None:
        """Wait until the node stops. Return the error if it failed, or None if the database was closed."""
        if self._loop is None:
            raise _not_started_error()
        self._member.require_own()
        return await asyncio.shield(self._node_ended)

    async def start(self) -> Self:
        """Start the node and return the database. Entering the `async with` block calls this method.

        Raises StorageError if the directory can't be used, and ConfigError if the settings are invalid or the database
        is already running or closed. A start that fails or is cancelled leaves nothing open, and may be repeated.
        """
        async with self._lifecycle_lock.held():
            if self._is_closed:
                raise ConfigError("this database is closed: call open() again")
            if not self._member.is_running:
                await self._start()
            elif not self._awaits_start_call:
                raise ConfigError(
                    f"node {self._member.id} is already running: use either start() or a with block, and only once"
                )
            self._awaits_start_call = False
        return self

    async def _start_on_demand(self) -> None:
        """Start the node before a blocking call, unless the database has been started or closed before."""
        if self._starting is not None and self._starting_process != os.getpid():
            raise used_after_fork_error(self._starting_process)
        async with self._lifecycle_lock.held():
            if self._has_started or self._is_closed:
                return
            # A task of its own, which `close` cancels: a start can wait for ever, such as for a cluster to join.
            self._starting_process = os.getpid()
            self._starting = asyncio.create_task(self._start())
            try:
                await self._starting
                self._awaits_start_call = True
            except asyncio.CancelledError:
                if not self._is_closed:
                    raise
                raise _closed_error() from None
            finally:
                self._starting = None

    async def _start(self) -> None:
        """Start the node, and accept calls. The caller holds the lifecycle lock."""
        if self._process != os.getpid():  # each forked worker would draw the same numbers, such as those in job ids
            self._random.seed()
        loop = asyncio.get_running_loop()
        if self._loop is not loop or self._node_ended.done():
            self._loop, self._node_ended = loop, loop.create_future()
        await self._start_node()
        await self._wait_for_overdue_expiry()
        self._has_started = True
        self._exchange.refuse(None)
        if (failure := self._member.failure) is not None:  # it failed before `_on_node_failed` could fail calls
            self._fail(failure)

    async def _wait_for_overdue_expiry(self) -> None:
        """If the node is the only voter, wait until the keys that expired meanwhile are deleted."""
        member = self._member
        if member.config.peers or not member.is_running:
            return
        replicas = [each for each in [*member.node.engine.replicas.values()] if key_value_of(each.machine) is not None]
        if all(each.raft.log.last_index <= 1 for each in replicas):
            return  # a new node has no keys, so `open` needn't wait for its first election
        if any(set(each.raft.configuration.voters) != {member.id} for each in replicas):
            return
        client = Client(LocalDialer(member.local_ports), [member.id], timeout=self.timeout)

        def refuse(ended: asyncio.Future[NodeFailed | None]) -> None:
            """End the wait if the node fails while it replays its log."""
            client._exchange.refuse(_not_started_error)

        self._node_ended.add_done_callback(refuse)
        try:
            with contextlib.suppress(AegisError):  # the caller's first request reports a node that can't serve
                async with client:
                    await wait_expired(await client._topology("open"))
        except BaseException:
            await run_shielded(self._stop_node())
            raise
        finally:
            self._node_ended.remove_done_callback(refuse)

    async def _start_node(self) -> None:
        """Start the node, on its own thread if it has one."""
        if self._thread is None:
            await self._member.start()
            return
        if not self._thread.is_alive:
            self._thread.start()
        try:
            await self._thread.run(self._member.start())
        except BaseException:  # a cancellation may arrive here after the node has started there
            await run_shielded(self._stop_node())
            raise

    def _on_node_failed(self, error: NodeFailed) -> None:
        """Fail all calls, on the event loop on which they wait. This is called on the node's own loop."""
        assert self._loop is not None, "a node failed that was never started"
        with contextlib.suppress(RuntimeError):  # the calls' loop has ended, and none of them waits
            self._loop.call_soon_threadsafe(self._fail, error)

    def _fail(self, error: NodeFailed) -> None:
        """Fail all calls with a copy of `error`, and wake `wait_failed`."""
        self._exchange.refuse(partial(_copy_error, error))
        if not self._node_ended.done():
            self._node_ended.set_result(error)

    async def close(self) -> None:
        """Close the client and stop the node. Leaving the `async with` block calls this method.

        A node that leads first transfers leadership to another voter, for at most three election timeouts. It then
        finishes an overdue snapshot or compaction, so that short runs don't grow its directory.

        All acknowledged writes are on the node's disk. A cancellation takes effect after the directory and the ports
        are released.
        """
        if self._member.is_inherited:
            notice_fork()
            return
        self._is_closed = True
        if self._starting is not None and self._starting_process == os.getpid():
            self._starting.cancel()
        await self._lifecycle_lock.finish(self._shut_down)

    async def _shut_down(self) -> None:
        """Close the client, stop the node, and wake `wait_failed`."""
        is_over = self._loop is not None and self._loop.is_closed()  # such as that of an earlier asyncio.run
        if not self._has_started:
            self._exchange.refuse(_closed_error)
        try:
            if not is_over:
                await super().close()
        finally:
            await self._stop_node()
        if self._loop is not None and not is_over and not self._node_ended.done():
            self._node_ended.set_result(None)

    async def _stop_node(self) -> None:
        """Stop the node, and its own thread if it has one."""
        if self._thread is None:
            await self._member.stop()
        elif self._thread.is_alive:
            try:
                await self._thread.run(self._member.stop())
            finally:
                self._thread.stop()

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        failure = self._member.failure
        await self.close()
        raise_failure(failure, error)


class _SharedDatabase(SharedClient, Database):
    """A Database whose node runs in a process of its own. It is a client, so it also works after a fork."""

    @property
    def node(self) -> Node:
        """Raise InvalidArgument, because the node isn't in this process."""
        raise InvalidArgument("with shared=True, the node runs in another process: use status() to learn its state")

    @property
    def http_address(self) -> str:
        """An empty text, because the node has no ports."""
        return ""

    async def wait_failed(self) -> NodeFailed | None:
        """Raise InvalidArgument, because the next call replaces a failed node."""
        raise InvalidArgument("with shared=True, the next call replaces a failed node: handle the errors of calls")

    async def start(self) -> Self:
        """Start the node unless it runs, and connect to it."""
        notice_fork()
        if self._exchange.is_closed:
            raise ConfigError("this database is closed: call open() again")
        await self._start_on_demand()
        return self

    async def _start_on_demand(self) -> None:
        """Start the node before a blocking call, unless the database is closed."""
        notice_fork()
        if not self._exchange.is_closed:
            await self._route("open", None)

    async def close(self) -> None:
        """Close the client, and stop the node if this was its last one."""
        await Client.close(self)

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self.close()

    def _may_be_local(self, options: ReadOptions | None) -> bool:
        """Return False: every read goes to the node's process."""
        return False


def _closed_error() -> Unavailable:
    """Return the error of calls to a database that was closed before it had started."""
    return Unavailable("this database is closed: call open() again")


def _not_started_error() -> Unavailable:
    """Return the error of calls before `start`."""
    return Unavailable("this database isn't started: use it in `async with open(...) as db`, or call start()")


def _copy_error(error: NodeFailed) -> NodeFailed:
    """Return a copy of `error` for one more call, since each call adds a traceback of its own."""
    copy = NodeFailed(*error.args)
    copy.__cause__ = error.__cause__
    return copy


class LocalCluster:
    """A cluster of real nodes in this process, for tests and notebooks.

        async with aegis.LocalCluster(3) as cluster:
            db = cluster.client()
            await db.put("k", "1")
            await cluster.kill(await cluster.wait_leader())
            await db.put("k", "2")  # another node leads now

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
        if size not in range(1, CLUSTER_SIZE_MAX + 1):
            raise InvalidArgument(f"size = {size!r}: give 1 to {CLUSTER_SIZE_MAX} nodes, such as 3")
        self.timeout = timeout
        self._lifecycle_lock = LifecycleLock()
        self._network = MemoryNetwork()
        self._local_ports = LocalPorts()
        self._clients: dict[Client, None] = {}  # open ones, to be closed with the cluster
        self._nodes_changed = asyncio.Event()  # set when a node was started or stopped, or follows another leader
        self._directory, self._store, self._shards, self._raft = directory, store, shards, raft
        self._state_machine, self._machines = state_machine, check_classes(machines)
        self._initial_settings = {"replication.consistency_level": consistency_level, "limits.value_bytes": value_bytes}
        self._random = Random(seed)
        self._initial_voters = [f"n{number}" for number in range(1, size + 1)]
        self._members: dict[NodeId, EmbeddedNode] = {}
        for _ in range(size):
            self._make_member(shards)
        while directory is not None and _has_joined(Path(directory) / f"n{len(self._members) + 1}"):
            self._make_member(shards)

    def _make_member(self, shards: ShardCount | Sharding | None) -> NodeId:
        """Make the node with the next number, without starting it, and return its name."""
        number = len(self._members) + 1
        name = f"n{number}"
        path = None if self._directory is None else Path(self._directory) / name
        joins = name not in self._initial_voters
        arguments = {
            "cluster.name": "local",
            "node.data": path,
            "node.host": f"h{number}",
            "sharding": shards,
            "storage.store": self._store,
            **({} if joins else self._initial_settings),
        }
        parts = NodeParts(
            storage=path,
            state_machine=self._state_machine,
            machines=self._machines,
            transport=self._network,
            local_ports=self._local_ports,
            random=Random(self._random.getrandbits(64)),
            joins=joins,
        )
        raft = RaftConfig(node_id=name, peers=self._initial_voters, **self._raft)
        self._members[name] = EmbeddedNode(config_from_raft(raft, arguments), parts)
        return name

    # --- lifecycle ---

    async def __aenter__(self) -> Self:
        try:
            async with self._lifecycle_lock.held():
                for name in self._members:
                    await self.start(name)
                await self.wait_leader(timeout=max(self.timeout, START_SECONDS))
                await self._wait_shard_leaders(max(self.timeout, START_SECONDS))
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all clients and stop all nodes. A cancellation takes effect afterwards."""
        await self._lifecycle_lock.finish(self._shut_down)

    async def _shut_down(self) -> None:
        """Close all clients, then stop all nodes, even if some of these steps fail."""
        async with contextlib.AsyncExitStack() as steps:  # runs them in reverse order
            steps.callback(self._nodes_changed.set)
            for member in reversed(self._members.values()):
                steps.push_async_callback(member.stop, transfers_leadership=False)  # no successor would remain
            for client in self._clients:
                steps.push_async_callback(client.close)

    # --- its parts ---

    def client(self, *, timeout: float | None = None, token: str = "") -> Client:
        """Return a new client of this cluster. It is closed with the cluster, unless you close it earlier.

        With `token`, the client acts as that user. Without one, it has full access.
        """

        async def forget() -> None:
            del self._clients[client]

        seconds = self.timeout if timeout is None else timeout
        client = Client(
            LocalDialer(self._local_ports),
            self._members,
            timeout=seconds,
            login=Login(token, insecure=True),
            on_close=forget,
        )
        self._clients[client] = None
        return client

    @property
    def nodes(self) -> dict[NodeId, Node]:
        """The running nodes, by name."""
        for member in self._members.values():
            member.require_own()
        return {name: member.node for name, member in self._members.items() if member.is_running}

    @property
    def leader(self) -> NodeId | None:
        """The name of the leader, or None while there is none. `wait_leader` waits for one."""
        leading = [node for node in self.nodes.values() if node.is_leader]
        return max(leading, key=lambda node: node.replica().raft.term).id if leading else None

    async def wait_leader(self, *, timeout: float | None = None) -> NodeId:
        """Wait until a majority follows a leader, and return the leader's name.

        Raises Unavailable, with the reason, after `timeout` seconds, which defaults to the cluster's timeout.
        """
        try:
            async with asyncio.timeout(self.timeout if timeout is None else timeout):
                while True:
                    self._nodes_changed.clear()
                    leader = self.leader
                    if leader is not None and self._has_majority(leader):
                        return leader
                    await self._nodes_changed.wait()
        except TimeoutError:
            said = [
                f"{name} {why_leaderless(node.status_report())}" for name, node in self.nodes.items() if not node.leader
            ]
            nodes = ", ".join(self.nodes) or "no running node"
            raise Unavailable(f"no leader among {nodes}" + "".join(f"; {each}" for each in said)) from None

    def _has_majority(self, leader: NodeId) -> bool:
        """Return whether most voters, `leader` included, follow it in its term."""
        raft = self.nodes[leader].replica().raft
        voters = [node for name, node in self.nodes.items() if name in raft.configuration.voters]
        following = sum(node.leader == leader and node.replica().raft.term == raft.term for node in voters)
        return 2 * following > len(raft.configuration.voters)

    def _shard_count(self) -> int | None:
        """Return how many shards the running nodes know; 0 during bootstrap, None if the cluster has none."""
        engines = [node.engine for node in self.nodes.values()]
        return max((len(each.catalog.placements) for each in engines if isinstance(each, ShardedEngine)), default=None)

    async def _wait_shard_leaders(self, seconds: float) -> None:
        """Wait until each shard has a leader, if there are shards. Raises Unavailable after `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                while (count := self._shard_count()) is not None:
                    self._nodes_changed.clear()
                    replicas = [each for node in self.nodes.values() for each in node.engine.replicas.values()]
                    if 0 < count == len({each.group for each in replicas if each.raft.is_leader} - {CATALOG_GROUP}):
                        return
                    await self._nodes_changed.wait()
        except TimeoutError:
            raise Unavailable(f"not all shards have a leader after {seconds:g} s: see the log 'aegis.node'") from None

    async def add_node(self) -> NodeId:
        """Start one more node, and return its name when it is a member. Shards then move to it automatically.

            name = await cluster.add_node()  # "n4"

        Raises the same errors as `Client.add_node`.
        """
        async with self.client() as db:
            members = await db.members()
            node = await self.start(self._make_member(self._shards or self._shard_count()))
            # A member needs an address. Nobody dials this one: the network in memory finds nodes by name.
            await db.add_node(node.id, f"{node.id}.invalid:1", voter=should_join_as_voter(node, members))
        return node.id

    # --- faults ---

    async def start(self, node: NodeId) -> Node:
        """Restart a stopped or killed node with its existing data, and return it."""
        member = self._member(node)
        member.parts = replace(member.parts, checks_peers=len(self._members) == len(self._initial_voters))
        started = await member.start()
        configuration = started.replica().raft.configuration
        founders = configuration.founders or configuration.voters
        if founders and set(founders) != set(self._initial_voters):
            await member.stop()
            raise WrongIdentity(
                f"size = {len(self._initial_voters)}: the cluster in this directory was bootstrapped with "
                f"{len(founders)} nodes ({', '.join(founders)}): give that size, or another directory"
            )
        started.observe(lambda change: self._nodes_changed.set())
        self._nodes_changed.set()
        return started

    async def stop(self, node: NodeId) -> None:
        """Stop a node gracefully. If it leads, it first transfers leadership to another voter."""
        try:
            await self._member(node).stop()
        finally:
            self._nodes_changed.set()

    async def kill(self, node: NodeId) -> None:
        """Stop a node immediately, as `kill -9` does. All acknowledged writes remain on its disk."""
        try:
            await self._member(node).kill()
        finally:
            self._nodes_changed.set()

    def partition(self, *sides: Iterable[NodeId]) -> None:
        """Cut all connections between groups of nodes; `heal` restores them.

            cluster.partition(["n1"])  # n1 alone, and all others together

        Nodes that aren't named form one more group. Clients still reach all nodes.
        """
        placed = [[self._member(name).id for name in side] for side in sides]
        placed.append([name for name in self._members if not any(name in side for side in placed)])
        self._network.heal()
        for side, other in combinations(placed, 2):
            for source, target in product(side, other):
                self._network.cut(source, target)

    def heal(self) -> None:
        """Restore all connections that `partition` has cut."""
        self._network.heal()

    def _member(self, node: NodeId) -> EmbeddedNode:
        """Return the node of this name, running or not. Raises InvalidArgument if there is none."""
        member = self._members.get(node)
        if member is None:
            raise InvalidArgument(f"there is no node {node!r}; the nodes are {', '.join(self._members)}")
        return member


def _has_joined(path: Path) -> bool:
    """Return whether `path` is the data directory of a node that was added to its cluster."""
    identity = read_identity(RealFiles(), str(path)) if has_identity(path) else None
    return identity is not None and identity.joins
