"""Assembly of a node from its storage, transports, ports and state machine."""

import contextlib
import os
import platform
import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from random import Random
from typing import Any, Final, Protocol, TypeAlias

from aegis_replication._base.ids import DATA_GROUP, NodeId
from aegis_replication._client.client import TcpDialer
from aegis_replication._client.rpc.tokens import read_token
from aegis_replication._core.auth.rules import digest_of
from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication._server.node import Node, NodeOptions
from aegis_replication._server.node.cluster_kind import greet_cluster
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.node.startup import bootstrap_settings, check_store
from aegis_replication._server.observability.metrics import MetricSample
from aegis_replication.config.classes import import_classes
from aegis_replication.config.initial_values import check_initial_values
from aegis_replication.config.remembered import stored_identity, with_stored_names
from aegis_replication.config.settings import NodeConfig
from aegis_replication.config.sharding import ShardSettings
from aegis_replication.errors import ConfigError, StorageError
from aegis_replication.state_machine._user.instance_classes import classes_of, with_classes
from aegis_replication.state_machine._user.member_programs import describe_commands
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage.base import FORMAT_FIRST, FORMAT_SHARDED, Identity, Storage
from aegis_replication.storage.directory import DirectoryStorage, check_identity, has_identity, holds_data
from aegis_replication.storage.memory import MemoryStorage
from aegis_replication.transport.kinds import ITERATIONS, TransportKind, dialed_by, with_scheme
from aegis_replication.transport.listening import Port, take_port
from aegis_replication.transport.tcp_clients import TcpClientPort, port_limits
from aegis_replication.transport.tcp_links import called_within
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from aegis_replication.transport.tls import Credentials, load_credentials

PEER_QUEUE_BYTES: Final = wire.limits_for(None).frame_bytes
"""The size of the send queue to each peer, which must fit the largest entry."""

StorageLike: TypeAlias = Storage | str | os.PathLike[str] | None
"""A directory, a Storage, or None (also "memory") to keep all in memory, for as long as the node lives."""

MachineLike: TypeAlias = Any
"""None for keys and values, a StateMachine class, or what else state_machine.user_machine.machine_for takes."""


async def make_node(config: NodeConfig) -> Node:
    """Return a node as `aegis node start` runs it, on its data directory and with ports for peers and clients.

    It isn't started yet. But its ports are bound, so that it can tell the others which ones the system has chosen.
    A new node that is to join a cluster waits here until that cluster has said its name and whether it is sharded.
    Raises StorageError when the directory can't be used, and ConfigError for a configuration that can't work.
    """
    config = with_stored_names(config)
    bootstrap_error = bootstrap_refusal(config)
    if bootstrap_error and not holds_data(config.node.data):
        raise ConfigError(bootstrap_error)
    raft, shards, joins = config.raft_config(), config.shard_settings(), bool(config.cluster.join)
    credentials, rescue_digest = preflight(config)
    with contextlib.ExitStack() as unless_made:
        # For a new directory, bind first, so that a failed bind leaves no directory.
        ports = None if holds_data(config.node.data) else await _take_ports(config, unless_made)
        is_new = not has_identity(config.node.data)
        is_sharded = is_new and bool(shards.given)
        if is_new and joins:
            hello = await _wait_for_cluster(config, credentials)
            config, is_sharded = config.with_value("cluster.name", hello.cluster, "cluster.join"), hello.is_sharded
        storage = open_storage(
            config.node.data, config.cluster.name, config.node_id, joins=joins, is_sharded=is_sharded
        )
        unless_made.callback(storage.close)
        machine = with_classes(SessionMachine(KeyValueMachine()), import_classes(config.node.machines))
        check_initial_values(storage, machine)
        clients, peers = ports or await _take_ports(config, unless_made)
        unless_made.pop_all()
    config = config.listening_at(clients=clients.number, peers=peers.number)
    peer_info = make_peer_info(
        raft,
        storage,
        machine,
        shards,
        client_address=config.advertise,
        peer_address=config.peer_advertise,
        settings=config.explicit_settings(),
    )
    own = wire.own_hello(config.cluster.name, config.node_id, peer_info, wire.limits_for(None))
    make_peers, make_clients = port_makers(config.transport.kind)
    node = Node(
        NodeOptions(
            config=raft,
            cluster=config.cluster.name,
            peer_info=peer_info,
            listening_seconds=called_within(config.peer_listen),
            transport_iterations=ITERATIONS[config.transport.kind],
            bootstrap_error=bootstrap_error,
            shards=shards,
            rescue_digest=rescue_digest,
            store=config.storage.store,
        ),
        storage=storage,
        peers=make_peers(
            own, config.peers, listen=peers, random=Random(), queue_bytes=PEER_QUEUE_BYTES, credentials=credentials
        ),
        client_ports=[
            make_clients(
                own,
                listen=clients,
                peer_address=config.peer_listen,
                limits=port_limits(
                    config.raft.max_uncommitted_bytes,
                    connections=config.limits.connections,
                    connections_per_address=config.limits.connections_per_address,
                ),
                credentials=credentials,
            )
        ],
        machines={DATA_GROUP: machine},
    )
    serve_health(node, config.transport.kind)
    return node


def preflight(config: NodeConfig) -> tuple[Credentials | None, bytes]:
    """Run the checks of a node's start that take no port or lock and write nothing.

    Returns the TLS credentials and the digest of the rescue token. Raises ConfigError or StorageError.
    """
    config.raft_config()
    check_store(config.storage.store, (), has_directory=True)
    import_classes(config.node.machines)
    credentials = load_credentials(config.tls(), config.node_id)
    rescue_digest = read_rescue_digest(config)
    if config.node.http:
        with _importing_http("node.http", config.node.http):
            import_module("aegis_replication._server.http.metrics")
            import_module("aegis_replication._server.http.port")
    data = Path(config.node.data).absolute()
    if any(map(os.path.isfile, (data, *data.parents))):
        raise StorageError(f"{data} is a file, or has a file as a parent: give the path of a directory")
    if identity := stored_identity(config.node.data):
        check_identity(str(data), identity, Identity(config.cluster.name, config.node_id, identity.incarnation))
    elif config.cluster.peers:
        config.shard_settings().check_initial_voters(len(config.peers) + 1)
    return credentials, rescue_digest


def read_rescue_digest(config: NodeConfig) -> bytes:
    """Return the digest of the rescue token; b"" if there is none. Raises ConfigError for an unusable file."""
    path = config.node.rescue_token_file
    return digest_of(read_token(path, "node.rescue_token_file").encode()) if path else b""


def bootstrap_refusal(config: NodeConfig) -> str:
    """Return why the node can't start on an empty directory; "" if it has peers or a cluster to join."""
    if config.cluster.peers or config.cluster.join:
        return ""
    return (
        f"{config.node.data} holds no data, and neither --peers nor --join was given. If the directory should hold "
        "data, check that its volume is mounted. To bootstrap a new cluster, use --peers "
        f"{config.node_id}={config.peer_advertise or 'HOST:PORT'} and list the other nodes too; to join a running "
        "cluster, use --join HOST:PORT"
    )


def port_makers(kind: TransportKind) -> tuple[type[TcpPeerTransport], Callable[..., TcpClientPort]]:
    """Return the constructors of a node's transport to its peers, and of its port for clients."""
    if kind == "tcp":
        return TcpPeerTransport, TcpClientPort
    from aegis_replication.transport.grpc.ports import GrpcClientPort, GrpcPeerTransport

    return GrpcPeerTransport, partial(GrpcClientPort, takes_tcp=kind == "both")


def serve_health(node: Node, kind: TransportKind) -> None:
    """Report liveness and readiness on the node's gRPC ports, if it has any."""
    if kind == "tcp":
        return
    from aegis_replication.transport.grpc.ports import GrpcClientPort, GrpcPeerTransport

    for port in (node.peer_transport, *node.client_ports):
        if isinstance(port, GrpcPeerTransport | GrpcClientPort):
            port.server.health.checks.update(liveness=node.liveness, readiness=node.readiness)


async def _wait_for_cluster(config: NodeConfig, credentials: Credentials | None) -> wire.Hello:
    """Return the handshake of the cluster that the node is to join, and answer probes until it arrives."""
    name = config.cluster.name if config.names_cluster else ""
    async with _answering_probes(config, "is waiting to join its cluster", credentials):
        return await greet_cluster(config.node_id, name, config.cluster.join, credentials, config.transport.kind)


async def _take_ports(config: NodeConfig, unless_made: contextlib.ExitStack) -> tuple[Port, Port]:
    """Bind the client and peer ports, and register their cleanup with `unless_made`."""
    clients = await take_port(config.node.listen, what="client address")
    unless_made.callback(clients.close)
    peers = await take_port(config.peer_listen, what="peer address")
    unless_made.callback(peers.close)
    return clients, peers


def open_ports(node: Node) -> str:
    """Return the addresses at which a running node listens, for display."""
    listed = [
        f"clients {with_scheme(port.kind, port.address)}"
        for port in node.client_ports
        if isinstance(port, TcpClientPort)
    ]
    if isinstance(node.peer_transport, TcpPeerTransport):
        listed.append(f"peers {node.peer_transport.address}")
    return ", ".join(listed)


def credentials_of(node: Node) -> Credentials | None:
    """Return the TLS credentials of a node that `make_node` has made; None if it has none."""
    return node.peer_transport.credentials if isinstance(node.peer_transport, TcpPeerTransport) else None


class AdminPort(Protocol):
    """A port for operators' tools, beside those for clients and peers."""

    address: str  # the bound address, once started

    async def start(self) -> None:
        """Listen. Raises ConfigError when this node can't listen at its address."""

    async def stop(self) -> None:
        """Close everything."""


def make_http_port(
    node: Node,
    listen: str,
    *,
    setting: str = "http",
    credentials: Credentials | None = None,
    kind: TransportKind = "tcp",
) -> AdminPort:
    """Return the node's port for probes and monitoring at "host:port", which the caller starts and stops.

    Raises ConfigError, which names the `setting`, when a package that it needs isn't installed.
    """
    with _importing_http(setting, listen):
        from aegis_replication._server.http.metrics import Source, metrics_page
        from aegis_replication._server.http.pages import pages
        from aegis_replication._server.http.port import HttpPort
        from aegis_replication._server.http.port_metrics import client_metrics, http_metrics, peer_metrics, tls_metrics
        from aegis_replication._server.http.status_page.document import document
        from aegis_replication._server.http.status_page.monitor import ClusterMonitor
    made = HttpPort(node.id, listen=listen, setting=setting, credentials=credentials)
    sources: list[Source] = [partial(node_metrics, node), partial(http_metrics, made)]
    if isinstance(node.peer_transport, TcpPeerTransport):
        sources.append(partial(peer_metrics, node.peer_transport))
    sources.extend([partial(client_metrics, port) for port in node.client_ports if isinstance(port, TcpClientPort)])
    made.guard = lambda: node.guard if node.has_started else None
    if credentials:
        sources.append(partial(tls_metrics, credentials))
    is_certified = credentials is not None and credentials.tls.mode == "require"
    dialer = TcpDialer(node.options.cluster, credentials, kind=dialed_by(kind))
    monitor = ClusterMonitor(node, dialer, needs_token=lambda: bool(node.guard.users) and not is_certified)
    made.background = monitor.run
    made.pages = pages(node, metrics_page(sources)) | {"/ui": lambda request: document(), "/ui/state": monitor.state}
    return made


@contextlib.asynccontextmanager
async def _answering_probes(config: NodeConfig, why: str, credentials: Credentials | None) -> AsyncIterator[None]:
    """Tell probes during the block that the process is alive, and `why` it has no node yet."""
    if not config.node.http:
        yield
        return
    with _importing_http("node.http", config.node.http):
        from aegis_replication._server.http.metrics import metrics_page
        from aegis_replication._server.http.pages import waiting_pages
        from aegis_replication._server.http.port import HttpPort
    port = HttpPort(config.node_id, listen=config.node.http, setting="node.http", credentials=credentials)
    port.pages = waiting_pages(config.node_id, why, metrics_page([lambda: [MetricSample("aegis_node_ready", 0)]]))
    await port.start()
    try:
        yield
    finally:
        await port.stop()


@contextlib.contextmanager
def _importing_http(setting: str, listen: str) -> Iterator[None]:
    """Raise ConfigError if an import in the block needs a package of the extra "http" that isn't installed."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name is not None and error.name.partition(".")[0] not in ("h11", "prometheus_client"):
            raise
        raise ConfigError(
            f"{setting} = {listen!r}: {error.name} is not installed: python -m pip install 'aegis-replication[http]', "
            "or disable http"
        ) from None


def open_storage(
    storage: StorageLike, cluster: str, node: NodeId, *, joins: bool = False, is_sharded: bool = False
) -> Storage:
    """Open the storage that `storage` names. Existing storage keeps its identity.

    A new one is for a node that is to be added to a cluster if `joins`, and for a sharded cluster if `is_sharded`.
    Raises ConfigError, StorageError, DirectoryInUse or WrongIdentity.
    """
    identity = Identity(
        cluster, node, secrets.randbits(64), FORMAT_SHARDED if is_sharded else FORMAT_FIRST, joins=joins
    )
    if storage is None or storage == "memory":
        return MemoryStorage(identity)
    if isinstance(storage, str | os.PathLike):
        if not os.fspath(storage) or "\0" in os.fspath(storage):
            raise ConfigError(
                f"path = {storage!r}: give a directory, such as 'data', or None to keep all data in memory"
            )
        return DirectoryStorage.open(Path(storage), identity)
    if not hasattr(storage, "recover"):
        raise ConfigError(f"path = {storage!r}: give a directory as str or Path, or None to keep all data in memory")
    return storage


def make_peer_info(
    raft: RaftConfig,
    storage: Storage,
    machine: Machine,
    shards: ShardSettings,
    *,
    client_address: str,
    peer_address: str,
    settings: ClusterSettings | None = None,
) -> PeerInfo:
    """Return the peer info that a node with this storage and machine sends in its first handshakes."""
    initial_sharding = bootstrap_settings(shards, storage.identity)
    classes = classes_of(machine)
    return PeerInfo(
        incarnation=storage.identity.incarnation,
        client_address=client_address,
        peer_address=peer_address,
        priority=raft.priority,
        format_highest=raft.format_highest,
        features=wire.FEATURES | (wire.RUNS_INSTANCES if classes else 0),
        commands=describe_commands(with_classes(shard_machine(), classes) if storage.identity.is_sharded else machine),
        python=platform.python_version(),
        is_sharded=storage.identity.is_sharded,
        sharding=initial_sharding.describe() if initial_sharding else "",
        settings=settings,
    )
