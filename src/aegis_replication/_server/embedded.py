"""An embedded node, which can be stopped and restarted on the same storage."""

import asyncio
import logging
import os
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Any, NoReturn

import msgspec

from aegis_replication._base.ids import DATA_GROUP, NodeId
from aegis_replication._base.lifecycle import LifecycleLock, uninterrupted
from aegis_replication._client.rpc.local_ports import LocalPort
from aegis_replication._client.rpc.tokens import Login, read_token
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol import wire
from aegis_replication._server.assembly import (
    PEER_QUEUE_BYTES,
    AdminPort,
    MachineLike,
    StorageLike,
    make_http_port,
    make_peer_info,
    open_storage,
    port_makers,
    read_rescue_digest,
    serve_health,
)
from aegis_replication._server.joining import join
from aegis_replication._server.node import Node, NodeOptions
from aegis_replication._server.node.cluster_kind import greet_cluster
from aegis_replication._server.node.startup import check_store, close_machines
from aegis_replication.config.initial_values import check_initial_values
from aegis_replication.config.remembered import remember_address
from aegis_replication.config.settings import NodeConfig
from aegis_replication.config.sharding import ShardSettings
from aegis_replication.errors import ConfigError, NodeFailed
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.state_machine._user.instance_classes import check_classes, with_classes
from aegis_replication.state_machine._user.machine import machine_for
from aegis_replication.state_machine.base import Machine
from aegis_replication.storage.base import Storage, StoreKind
from aegis_replication.storage.directory import has_identity, holds_data
from aegis_replication.storage.memory import MemoryStorage
from aegis_replication.transport.addresses import advertised_address, is_loopback, parse_address, with_port
from aegis_replication.transport.base import ClientPort, PeerTransport
from aegis_replication.transport.kinds import ITERATIONS, TransportKind, check_kind
from aegis_replication.transport.listening import Port, take_port
from aegis_replication.transport.memory import MemoryNetwork, default_network
from aegis_replication.transport.memory_clients import MemoryClientPort
from aegis_replication.transport.tcp_clients import port_limits
from aegis_replication.transport.tcp_links import called_within
from aegis_replication.transport.tls import Tls, load_credentials

log = logging.getLogger("aegis.node")


class LocalPorts(dict[str, LocalPort]):
    """The in-memory ports of one cluster's nodes in this process, by node."""


_local_ports: "weakref.WeakValueDictionary[str, LocalPorts]" = weakref.WeakValueDictionary()
_local_ports_lock = threading.Lock()


def default_ports(cluster: str) -> LocalPorts:
    """Return the ports that all nodes of `cluster` in this program share. They live as long as a node uses them."""
    with _local_ports_lock:
        local_ports = _local_ports.get(cluster)
        if local_ports is None:
            local_ports = _local_ports[cluster] = LocalPorts()
        return local_ports


_started: "set[EmbeddedNode]" = set()
"""The nodes of this process that were started and still hold their storage."""


class Addresses(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses at which a node inside a program listens, and those at which others reach it; "" for none."""

    listen: str = ""  # for clients of other programs
    advertise: str = ""  # where clients connect, if that is elsewhere
    peer_listen: str = ""  # for the other nodes, if not at this node's own address among `peers`
    peer_advertise: str = ""  # where the other nodes connect, if that is elsewhere


class EmbeddedNode:
    """A node inside a program, with a port in memory for the clients there.

    Peers with addresses are reached by `transport`, those without in this program. `addresses.listen` opens a port for
    clients of other programs, and `http` one for probes and monitoring. That one answers until `stop`, also when the
    node has failed. `state_machine` is recreated at each start, so give a class rather than an instance. With
    `shards=None` the caller can only use a single group, and a sharded directory is refused.

    `config` supplies the settings that have no argument here, such as `cluster.join` and the connection limits. A node
    that joins by `cluster.join` takes the name of that cluster if `cluster` is empty.
    """

    def __init__(
        self,
        raft: RaftConfig,
        storage: StorageLike = None,
        *,
        cluster: str = "aegis",
        state_machine: MachineLike = None,
        machines: Iterable[type[StateMachine]] = (),
        transport: PeerTransport | TransportKind | None = None,
        network: MemoryNetwork | None = None,
        local_ports: LocalPorts | None = None,
        addresses: Addresses | None = None,
        http: str = "",
        tls: Tls | None = None,
        insecure: bool = False,
        joins: bool = False,
        shards: ShardSettings | None = None,
        store: StoreKind = "auto",
        random: Random | None = None,
        settings: ClusterSettings | None = None,
        config: NodeConfig | None = None,
        bootstrap_refusal: str = "",
        is_alone: bool = False,
    ) -> None:
        self.raft, self.cluster = raft, cluster
        self._addresses = addresses or Addresses()
        self._joins, self._is_alone = joins, is_alone
        self._settings, self._config = settings, config or NodeConfig()
        self._bootstrap_refusal, self._tls, self._insecure = bootstrap_refusal, tls, insecure
        self._shards = shards or ShardSettings()
        self._is_one_group = shards is None or state_machine is not None
        self._classes = check_classes(machines)
        if self._classes and state_machine is not None:
            raise ConfigError(
                "machines can't be combined with state_machine: list all classes in machines, or give only "
                "state_machine"
            )
        if self._shards.given and state_machine is not None:
            raise ConfigError(
                "shards can't be combined with state_machine, which runs in a single Raft group: omit one of them, or "
                "distribute instances of the class over the shards with machines=[...]"
            )
        self._http = http
        self.http_port: AdminPort | None = None  # while the node runs, if `http` asks for it
        self.local_ports = default_ports(cluster) if local_ports is None else local_ports
        self._network = network
        self._transport = None if isinstance(transport, str) else transport
        self.kind: TransportKind = transport if isinstance(transport, str) else "tcp"
        check_kind(self.kind, "transport")
        self._make_peers, self._make_clients = port_makers(self.kind)
        self._storage = storage
        check_store(store, (), has_directory=storage is not None and storage != "memory")
        self._store = store
        self._kept: MemoryStorage | None = None  # a storage in memory, kept between two starts as a disk would be
        self._state_machine = state_machine
        self._random = random or Random()
        self._node: Node | None = None
        self._machine: Machine  # of the last start
        self._is_started = False
        self._lifecycle = LifecycleLock()
        self._loop: asyncio.AbstractEventLoop | None = None  # of the last start
        # Called on the node's event loop when the node ends by itself.
        self.on_failed: Callable[[NodeFailed], None] | None = None
        # Whether `raft.peers` must name all members. In a LocalCluster that has grown, it names the initial voters.
        self.checks_peers = True
        self._check_advertised()
        self._exposed = _exposed_setting(raft, {"http": http, **msgspec.structs.asdict(self._addresses)})
        self.credentials = load_credentials(tls, self.id)
        if self.credentials and self.credentials.is_required:
            self._exposed = ""
        if self._exposed and not insecure:
            raise ConfigError(
                f"{self._exposed}: other machines could connect without TLS; pass tls=aegis.Tls(...), use 127.0.0.1, "
                "or pass insecure=True on a trusted network"
            )

    @property
    def id(self) -> NodeId:
        """The node's name."""
        return self.raft.node_id

    @property
    def node(self) -> Node:
        """The node of the last start. Raises ConfigError before the first one."""
        if self._node is None:
            raise ConfigError(f"node {self.id} has not been started: await start() first")
        return self._node

    @property
    def is_running(self) -> bool:
        """Whether the node was started, and neither was stopped nor has failed."""
        return self._is_started and self.node.failure is None

    @property
    def failure(self) -> NodeFailed | None:
        """The error that ended the node since its last start; None if it runs or was stopped."""
        reason = None if self._node is None else self._node.failure
        return None if reason is None else _node_failed(self.id, reason)

    async def start(self) -> Node:
        """Start the node on its storage. Raises StorageError, ConfigError or InvalidArgument; then nothing runs.

        Directories of nodes whose event loop has ended, such as that of an earlier asyncio.run, are released first.
        A cancelled start releases everything that it has opened.
        """
        async with self._lifecycle.held():
            return await self._start()

    async def _start(self) -> Node:
        """Start the node. The caller holds the lifecycle lock."""
        for other in list(_started):
            if other._has_lost_loop:
                other.abandon()
        if self.is_running:
            raise ConfigError(f"node {self.id} is already running: stop it first")
        if self in _started:  # it has failed
            await uninterrupted(self._stop())
        is_sharded = await self._ask_cluster() if self._config.cluster.join else bool(self._shards.given)
        machine = with_classes(_machine(self._state_machine), self._classes)
        storage = self._kept or self._open_storage(is_sharded)
        if isinstance(storage, MemoryStorage):
            self._kept = storage
        port: Port | None = None  # bound first: the peer info needs the port that the system chooses
        node: Node | None = None
        try:
            check_initial_values(storage, machine)
            if self._addresses.listen:
                port = await take_port(self._addresses.listen, what="listen")
            node = self._assemble(storage, machine, port)
            serve_health(node, self.kind)
            if self._http:
                self.http_port = make_http_port(node, self._http, credentials=self.credentials, kind=self.kind)
                await self.http_port.start()
            await node.start()
            self._remember_address()
            if self._config.cluster.join:
                await self._join(node)
        except BaseException:
            await uninterrupted(self._undo_start(node, port, storage, machine))
            raise
        self._node, self._machine, self._is_started = node, machine, True
        self._loop = asyncio.get_running_loop()
        _started.add(self)
        node.on_failed(self._on_failed)
        others = node.replica().raft.configuration.members - {self.id}
        if self.checks_peers and others and not (self.raft.peers or self.raft.addresses or self._transport):
            await uninterrupted(self._stop())
            raise ConfigError(
                f"peers: the data directory of {self.id} also lists {', '.join(sorted(others))} as members, and their "
                "addresses are unknown: give the peers, or the listen and peer_listen, of its last start"
            )
        if self._config.node.rescue_token_file:
            log.warning("node=%s: node.rescue_token_file grants admin rights: remove it after the rescue", self.id)
        if self._exposed:
            log.warning(
                "node=%s: insecure: %s: anyone who can connect can read and write all data", self.id, self._exposed
            )
        return node

    @property
    def _directory(self) -> str:
        """The node's data directory; "" for other storage."""
        given = self._storage
        return os.fspath(given) if isinstance(given, str | os.PathLike) and given != "memory" else ""

    async def _ask_cluster(self) -> bool:
        """Take the name of the cluster to join, and return whether new storage must be sharded."""
        if self._kept or (self._directory and has_identity(self._directory)):
            return False
        hello = await greet_cluster(self.id, self.cluster, self._config.cluster.join, self.credentials, self.kind)
        if hello.is_sharded and self._is_one_group:
            raise ConfigError(f"the cluster {hello.cluster!r} has shards: join it with open(), without state_machine")
        self.cluster = hello.cluster
        return hello.is_sharded

    async def _join(self, node: Node) -> None:
        """Wait until the cluster has added `node`. Raises NodeFailed if the node fails first."""
        own, addresses = self._config.node, self._config.cluster.join
        token = own.join_token_file and read_token(own.join_token_file, "node.join_token_file")
        login = Login(token, self._tls, insecure=self._insecure)
        await join(node, addresses, as_voter=not own.learner, tls=self._tls, kind=self.kind, login=login)
        if node.failure is not None:
            raise _node_failed(self.id, node.failure)

    def _remember_address(self) -> None:
        """Store a peer address that came from the configuration, which may omit it at the next start."""
        config = self._config
        if self._directory == config.node.data and self.raft.addresses.get(self.id) == config.peer_advertise:
            remember_address(config)

    async def _undo_start(self, node: Node | None, port: Port | None, storage: Storage, machine: Machine) -> None:
        """Release what a failed or cancelled start has opened."""
        if node is not None:
            await node.stop()
        if port is not None:
            port.close()
        storage.close()
        close_machines([machine])
        await self._stop_http()

    def _open_storage(self, is_sharded: bool) -> Storage:
        """Open the node's storage, or make it. Raises ConfigError if the settings about shards don't fit it."""
        given = self._storage
        if self._bootstrap_refusal and not (self._directory and holds_data(self._directory)):
            raise ConfigError(self._bootstrap_refusal)
        if not (self._joins or (isinstance(given, str | os.PathLike) and has_identity(given))):
            self._shards.check_initial_voters(len(self.raft.voters))
        storage = open_storage(given, self.cluster, self.id, joins=self._joins, is_sharded=is_sharded)
        if storage.identity.is_sharded and self._is_one_group:
            storage.close()
            raise ConfigError(
                f"{given} holds shards of keys and values: use aegis.open() without state_machine, or use another "
                "directory"
            )
        return storage

    def _on_failed(self, reason: BaseException) -> None:
        """Call `on_failed`, if it is set."""
        if self.on_failed is not None:
            self.on_failed(_node_failed(self.id, reason))

    def _advertised(self, port: int) -> tuple[str, str]:
        """Return where clients and where peers reach this node; "" where it isn't known. `port` is that for clients."""
        here, known = self._addresses, self.raft.addresses
        peers = advertised_address(here.peer_advertise or known[self.id], "") if self.id in known else ""
        if not here.listen:
            return "" if known else self.id, peers
        return advertised_address(here.advertise or with_port(here.listen, port), peers), peers

    def _check_advertised(self) -> None:
        """Raise ConfigError when the settings name no address at which others can connect."""
        here, known = self._addresses, self.raft.addresses
        if not known or not (self.raft.peers or self._joins):
            return  # nobody else connects
        client, peers = self._advertised(port=1)  # any port will do: the system may have to choose it later
        if self.id in known and not peers:
            _refuse_address(f"peers[{self.id!r}]", known[self.id], "peer_advertise", here.peer_advertise)
        if here.listen and not client:
            _refuse_address("listen", here.listen, "advertise", here.advertise)

    def _assemble(self, storage: Storage, machine: Machine, port: Port | None) -> Node:
        """Return the node for one start. `port` is that for clients of other programs."""
        raft = self.raft
        client_address, peer_address = self._advertised(0 if port is None else port.number)
        peer_info = make_peer_info(
            raft,
            storage,
            machine,
            self._shards,
            client_address=client_address,
            peer_address=peer_address,
            settings=self._settings,
        )
        own = wire.own_hello(self.cluster, self.id, peer_info, wire.limits_for(None))
        local_port = MemoryClientPort(own)
        self.local_ports[self.id] = LocalPort(local_port, asyncio.get_running_loop())
        client_ports: list[ClientPort] = [local_port]
        if port is not None:
            limits = port_limits(
                raft.max_uncommitted_bytes,
                connections=self._config.limits.connections,
                connections_per_address=self._config.limits.connections_per_address,
            )
            client_ports.append(self._make_clients(own, listen=port, limits=limits, credentials=self.credentials))
        return Node(
            NodeOptions(
                config=raft,
                cluster=self.cluster,
                peer_info=peer_info,
                listening_seconds=called_within(self._peer_listen) if self._peer_listen else 0.0,
                transport_iterations=ITERATIONS[self.kind],
                bootstrap_error=self._bootstrap_refusal,
                rescue_digest=read_rescue_digest(self._config),
                checks_peers=self.checks_peers,
                is_alone=self._is_alone,
                shards=self._shards,
                store=self._store,
            ),
            storage=storage,
            peers=self._transport or self._make_transport(own),
            client_ports=client_ports,
            machines={DATA_GROUP: machine},
            random=Random(self._random.getrandbits(64)),
        )

    def _make_transport(self, own: wire.Hello) -> PeerTransport:
        """Return the transport to the peers: over the network if they have addresses, else within this program."""
        raft = self.raft
        if not raft.addresses:
            network = self._network or default_network(self.cluster)
            if self.checks_peers and not raft.peers and (others := network.who_knows(self.id)):
                raise ConfigError(
                    f"peers: none were given, but {', '.join(others)} in this process list node {self.id} as a peer: "
                    "list all members, as at the first start"
                )
            return network.transport(own, raft.peers)
        missing = [name for name in raft.voters if name not in raft.addresses]
        if missing:
            raise ConfigError(
                f"peers: no address for {', '.join(missing)}: give an address for every node, including this one, as "
                f"{{{missing[0]!r}: '127.0.0.1:7101', ...}}; or only ids for nodes in this process"
            )
        return self._make_peers(
            own,
            raft.addresses,
            listen=self._peer_listen,
            random=Random(),
            queue_bytes=PEER_QUEUE_BYTES,
            credentials=self.credentials,
        )

    @property
    def _peer_listen(self) -> str:
        """The address at which this node listens for its peers; "" when they are in this program."""
        return self._addresses.peer_listen or self.raft.addresses.get(self.id, "")

    async def stop(self) -> None:
        """Stop the node, even if the caller is cancelled. A start that is in progress finishes first."""
        await self._lifecycle.finish(self._stop)

    async def _stop(self) -> None:
        """Stop the node. The caller holds the lifecycle lock."""
        if self._has_lost_loop:
            self.abandon()
        elif self in _started:
            self._is_started = False
            await self.node.stop()
            await self._stop_http()
            _started.discard(self)

    @property
    def _has_lost_loop(self) -> bool:
        """Whether the event loop of the last start has ended."""
        return self._loop is not None and self._loop.is_closed()

    def abandon(self) -> None:
        """Release the directory of a node that can't be stopped because its event loop has ended."""
        if self in _started:
            _started.discard(self)
            self._is_started = False
            self.node.storage.close()
            close_machines([self._machine])

    async def _stop_http(self) -> None:
        """Close the port for probes, if there is one."""
        port, self.http_port = self.http_port, None
        if port is not None:
            await port.stop()

    async def kill(self) -> None:
        """End the node as if its process were killed: nothing more is written, not even what a stop would write."""
        if self._is_started and not isinstance(self.node.storage, MemoryStorage):
            self.node.storage.fail("killed")
        await self.stop()


def raise_failure(failure: NodeFailed | None, error: BaseException | None) -> None:
    """Raise a node's `failure` at the end of a block, unless the block ends with an unrelated `error`.

    The node's failure cancels the calls that the block awaits. So a cancellation that was not requested for this task
    counts as related.
    """
    if failure is None:
        return
    task = asyncio.current_task()
    if error is None or (isinstance(error, asyncio.CancelledError) and task is not None and not task.cancelling()):
        raise failure


def _refuse_address(key: str, listen: str, setting: str, advertise: str) -> NoReturn:
    """Raise ConfigError for the address `advertise`, or for `listen` if there is none."""
    key, given = (setting, advertise) if advertise else (key, listen)
    raise ConfigError(
        f"{key} = {given!r}: others can't connect to a wildcard address: advertise a reachable one with {setting}, "
        "such as '10.0.0.4:7480'"
    )


def _node_failed(node: NodeId, reason: BaseException) -> NodeFailed:
    """Return the error for users when `node` has failed."""
    error = NodeFailed(
        f"node {node} stopped after a failure: {type(reason).__name__}: {reason}. Fix the cause, then open it again"
    )
    error.__cause__ = reason
    return error


def _machine(given: MachineLike) -> Machine:
    """Return the machine for one start, made from a class, a function or an instance."""
    is_factory = callable(given) and not (isinstance(given, type) and issubclass(given, StateMachine))
    make: Callable[[], Any] | None = given if is_factory and not hasattr(given, "handlers") else None
    return machine_for(make() if make is not None else given)


def _exposed_setting(raft: RaftConfig, listening: Mapping[str, str]) -> str:
    """Return, as "key = value", a setting by which other machines can connect to this node; "" if there is none."""
    for key, address in (*listening.items(), *((f"peers[{name!r}]", each) for name, each in raft.addresses.items())):
        if address and not is_loopback(parse_address(address, what=key, any_port=key in listening)):
            return f"{key} = {address!r}"
    return ""
