"""Build an embedded node from the arguments of `open`, with a node configuration for the omitted ones."""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

from msgspec.structs import asdict, replace

from aegis_replication._base.ids import node_id as make_node_id
from aegis_replication._core.consensus.cluster_settings import ClusterSettings, merged
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._server.assembly import MachineLike, StorageLike, bootstrap_refusal
from aegis_replication._server.embedded import Addresses, EmbeddedNode, LocalPorts
from aegis_replication.config.classes import import_classes
from aegis_replication.config.loading import load_config
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.remembered import stored_identity, with_stored_address, with_stored_names
from aegis_replication.config.settings import NodeConfig
from aegis_replication.config.sharding import shard_arguments
from aegis_replication.errors import ConfigError, StorageError
from aegis_replication.shard.catalog import Sharding
from aegis_replication.state_machine._user.api import StateMachine
from aegis_replication.storage.base import StoreKind
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.base import PeerTransport
from aegis_replication.transport.kinds import TransportKind, without_scheme
from aegis_replication.transport.memory import MemoryNetwork
from aegis_replication.transport.tls import Tls

ConfigLike: TypeAlias = NodeConfig | str | os.PathLike[str] | None
Peers: TypeAlias = Iterable[int | str] | Mapping[int, str] | Mapping[str, str]

_NETWORK_KEYS: Final = ("cluster.peers", "cluster.join", "node.listen", "node.peer_listen", "node.peer_advertise")
"""A configuration without any of these keys describes a node without ports."""


def embedded_node(
    path: StorageLike,
    config: ConfigLike,
    *,
    addresses: Addresses,
    raft: RaftOptions,
    node_id: int | str | None = None,
    peers: Peers = (),
    http: str = "",
    cluster: str | None = None,
    state_machine: MachineLike = None,
    machines: Iterable[type[StateMachine]] = (),
    transport: PeerTransport | TransportKind | None = None,
    tls: Tls | None = None,
    insecure: bool = False,
    join: str | Iterable[str] = (),
    joins: bool = False,
    shards: int | Sharding | None = None,
    host: str = "",
    zone: str = "",
    settings: ClusterSettings | None = None,
    store: StoreKind = "auto",
    allows_shards: bool = True,
) -> EmbeddedNode:
    """Return the node that these arguments describe, without starting it. Raises ConfigError."""
    file = NodeConfig() if config is None else _load(config, path, node_id)
    if config is not None and path is None:
        path = file.node.data
    if join:
        file = file.with_value("cluster.join", _join_addresses(join), "flag")
    joins, refusal = joins or bool(file.cluster.join), ""
    name = file.node_id if node_id is None else make_node_id(node_id)
    if not peers and any(map(file.is_set, _NETWORK_KEYS)):
        file = _with_addresses(file, addresses)
        peers = dict[str, str]({**file.peers, name: file.peer_advertise or file.peer_listen})
        refusal = "" if joins else bootstrap_refusal(file)
        addresses = replace(addresses, listen=file.node.listen, peer_listen=file.peer_listen)
    elif not peers and (own_address := addresses.peer_advertise or addresses.peer_listen):
        peers = {name: own_address}
    in_file = {
        key: getattr(file.node, key)
        for key, given in asdict(addresses).items()
        if not given and file.is_set(f"node.{key}")
    }
    options: Mapping[str, Any] = raft if config is None else _raft_options(file, raft)
    raft_config = RaftConfig(name, peers, **options)
    is_in_process = not raft_config.addresses and (transport is None or isinstance(transport, str))
    if addresses.peer_listen and is_in_process:
        raise ConfigError(
            "peer_listen: peers without addresses run in this process, and need no port: give peers as "
            "{name: 'host:port'}, or omit peer_listen"
        )
    addresses = replace(addresses, **in_file)
    if raft_config.addresses and raft_config.peers and not addresses.listen:
        raise ConfigError(
            "listen is required if peers have network addresses: give the 'host:port' at which this node accepts "
            "clients"
        )
    if file.cluster.join and name not in raft_config.addresses:
        raise ConfigError(f"join needs the peer address of {name}: give peer_listen='host:port' instead of peers")
    shard_settings = shard_arguments(shards, host or file.node.host, zone or file.node.zone)
    if config is not None and not isinstance(shards, Sharding):
        asked = file.with_value("sharding.shard_count", shard_settings.given["shard_count"], "flag") if shards else file
        shard_settings = replace(shard_settings, given=asked.shard_settings().given)
    if shard_settings.given and not allows_shards:
        raise ConfigError(
            "the configuration has [sharding], but a RaftNode runs a single Raft group: use open(config=...)"
        )
    if cluster is None:
        cluster = file.cluster.name if file.names_cluster else _stored_cluster(path)
    if cluster is None:
        cluster = "" if file.cluster.join else file.cluster.name
    has_own_network = not raft_config.peers or not cluster
    return EmbeddedNode(
        raft_config,
        path,
        cluster=cluster,
        state_machine=state_machine,
        machines=machines or import_classes(file.node.machines),
        network=MemoryNetwork() if has_own_network else None,
        local_ports=LocalPorts() if has_own_network else None,
        addresses=addresses,
        http=http or file.node.http,
        transport=file.transport.kind if transport is None else transport,
        tls=tls or file.tls(),
        insecure=insecure or file.node.insecure,
        joins=joins,
        shards=shard_settings if allows_shards else None,
        settings=merged(settings, file.explicit_settings()) if settings else file.explicit_settings(),
        config=file,
        store=file.storage.store if store == "auto" else store,
        bootstrap_refusal=refusal,
        is_alone=has_own_network and is_in_process,
    )


def _load(config: NodeConfig | str | os.PathLike[str], path: StorageLike, node_id: int | str | None) -> NodeConfig:
    """Return the configuration, with omitted names and the peer address taken from the data directory."""
    flags = {"node.data": _directory(path), "cluster.node_id": None if node_id is None else make_node_id(node_id)}
    if isinstance(config, str | os.PathLike):
        config = load_config(os.fspath(config), flags=flags)
    elif not isinstance(config, NodeConfig):
        raise ConfigError(f"config is a {type(config).__name__}: give the path of a TOML file, or load_config(...)")
    for key, value in flags.items():
        if value is not None:
            config = config.with_value(key, value, "flag")
    return with_stored_address(with_stored_names(config)) if path is None or _directory(path) else config


def _directory(path: StorageLike) -> str | None:
    """Return the directory that `path` names; None for other storage."""
    return os.fspath(path) or None if isinstance(path, str | os.PathLike) and path != "memory" else None


def _stored_cluster(path: StorageLike) -> str | None:
    """Return the cluster name in an existing data directory. The node's start reports an unusable directory."""
    with suppress(StorageError, ValueError):
        if (directory := _directory(path)) and (identity := stored_identity(directory)):
            return identity.cluster
    return None


def _with_addresses(config: NodeConfig, addresses: Addresses) -> NodeConfig:
    """Return `config` with the addresses that were given as arguments."""
    if addresses.peer_listen and config.origin("node.peer_advertise").startswith("directory"):
        config = config.with_value("node.peer_advertise", "", "flag")  # the stored address is outdated
    for key, address in asdict(addresses).items():
        if address:
            config = config.with_value(f"node.{key}", address, "flag")
    return config


def _join_addresses(join: str | Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in the argument `join`. Raises ConfigError."""
    if not isinstance(join, Iterable):
        raise ConfigError(f"join = {join!r}: give client addresses, such as '10.0.0.1:7480', or use joins=True")
    addresses = tuple(
        str(each).strip() for each in (without_scheme(join).split(",") if isinstance(join, str) else join)
    )
    for address in addresses:
        parse_address(address, what="join")
    return addresses


def _raft_options(config: NodeConfig, given: RaftOptions) -> dict[str, Any]:
    """Return the section [raft], overridden by the `given` options."""
    options = asdict(config.raft)
    if given.get("election_timeout") is not None:
        del options["election_timeout_min"], options["election_timeout_max"]
    return options | dict(given)
