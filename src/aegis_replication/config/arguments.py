"""Turn the arguments of `open`, `RaftNode` and `LocalCluster` into a NodeConfig. Errors name the argument."""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, NoReturn, TypeAlias

import msgspec
from msgspec.structs import asdict, replace

from aegis_replication._base.ids import parse_node_id
from aegis_replication._core.consensus.cluster_settings import checked_settings
from aegis_replication._core.consensus.config import SETTINGS, RaftConfig, duration_warnings
from aegis_replication.config.loading import load_config
from aegis_replication.config.options import RaftOptions
from aegis_replication.config.paths import path_warnings
from aegis_replication.config.remembered import (
    directory_of,
    refuse_overlooked_data,
    stored_identity,
    with_stored_address,
    with_stored_names,
)
from aegis_replication.config.settings import (
    ARGUMENT,
    CLIENT_PORT,
    PEER_PORT,
    SHARDING_FIELDS,
    NodeConfig,
    Peer,
    setting_warnings,
)
from aegis_replication.config.sharding import ShardCount, sharding_fields
from aegis_replication.errors import ConfigError, StorageError
from aegis_replication.shard.catalog import Sharding
from aegis_replication.transport.addresses import is_loopback, parse_address
from aegis_replication.transport.kinds import check_kind, without_scheme
from aegis_replication.transport.tls import Credentials, Tls

ConfigLike: TypeAlias = NodeConfig | str | os.PathLike[str] | None
Peers: TypeAlias = Iterable[int | str] | Mapping[int, str] | Mapping[str, str]

Arguments: TypeAlias = Mapping[str, Any]
"""Arguments by the key of their setting, such as "node.listen". A false value means that it was omitted.

"node.data" may be any storage, "node.tls" is a Tls, and "sharding" is a number of shards or a Sharding.
"""

_NETWORK_KEYS: Final = ("cluster.peers", "cluster.join", "node.listen", "node.peer_listen", "node.peer_advertise")
"""A configuration without any of these keys describes a node without ports."""

_LOCAL_CLUSTER_KEYS: Final = (
    *("replication.", "raft.", "sharding.", "storage.", "limits."),
    *("node.machines", "node.state_machine"),
)
"""The sections and keys that a LocalCluster takes from a file. The others describe one node and its connections."""

_CLUSTER_WIDE_KEYS: Final = ("replication.consistency_level", "limits.value_bytes")

_AllRaftSettings: Final[Any] = msgspec.defstruct("_AllRaftSettings", [name.removesuffix("_ms") for name in SETTINGS])
"""The section [raft] of an embedded node. It also has the settings of RaftConfig that a file doesn't offer."""


def config_from_arguments(
    source: ConfigLike,
    arguments: Arguments,
    peers: Peers = (),
    options: RaftOptions | None = None,
    *,
    joins: bool = False,
) -> NodeConfig:
    """Return the configuration `source`, overridden by `arguments`, `peers` and the Raft `options`.

    The data directory supplies omitted names. A node that `joins` waits to be added to a cluster. Raises ConfigError.
    """
    config = NodeConfig() if source is None else _load(source, arguments, uses_stored_address=not peers)
    has_ports = not peers and (arguments.get("cluster.join") or any(map(config.is_set, _NETWORK_KEYS)))
    config = _with_stored_cluster(_with_arguments(config, arguments, is_loaded=source is not None))
    refuse_overlooked_data(config)
    raft = RaftConfig(config.node_id, peers, **raft_options(None if source is None else config, options or {}))
    config = _with_raft_settings(config, raft)
    if "format_highest" in (options or {}):  # given, even its default has an effect
        config = replace(config, origins={**config.origins, "raft.format_highest": ARGUMENT})
    if not has_ports:
        config = _with_peers(config, raft.addresses, raft) if peers else _without_peers(config, raft)
    if any(config.peers.values()) and not config.node.listen:
        raise ConfigError(
            "listen is required if peers have network addresses: give the 'host:port' at which this node accepts "
            "clients"
        )
    return _checked(config, joins=joins)


def config_from_raft(
    raft: RaftConfig, arguments: Arguments, *, joins: bool = False, base: NodeConfig | None = None
) -> NodeConfig:
    """Return the configuration with the name, peers and settings of `raft`, and `arguments`. Raises ConfigError.

    All other settings are those of `base`, or the defaults.
    """
    config = _with_arguments(base or NodeConfig(), {**arguments, "cluster.node_id": raft.node_id}, is_loaded=False)
    if config.cluster.join:  # a restart must not wait for another node to say the cluster's name
        config = _with_stored_cluster(config)
    config = _with_raft_settings(config, raft)
    if not (raft.addresses or raft.peers) and config.is_set("node.peer_listen"):
        return _checked(_without_peers(config, raft), joins=joins)
    return _checked(_with_peers(config, raft.addresses, raft), joins=joins)


def local_cluster_config(source: ConfigLike, *, joins: bool = False) -> NodeConfig:
    """Return those settings of `source` that apply to a node of a LocalCluster. Raises ConfigError.

    A node that `joins` takes the cluster-wide settings from its cluster.
    """
    loaded, config = _loaded(source), NodeConfig()
    for row in loaded.rows():
        applies = row.key.startswith(_LOCAL_CLUSTER_KEYS) and not (joins and row.key in _CLUSTER_WIDE_KEYS)
        if applies and loaded.is_set(row.key):
            config = config.with_value(row.key, row.value, row.origin)
    return config


def raft_options(config: NodeConfig | None, given: RaftOptions) -> dict[str, Any]:
    """Return the options in section [raft] of `config`, if there is one, overridden by the `given` ones."""
    in_file = {} if config is None else asdict(config.raft)
    if given.get("election_timeout") is not None:
        in_file |= {"election_timeout_min": None, "election_timeout_max": None}
    return in_file | dict(given)


def start_warnings(config: NodeConfig) -> list[str]:
    """Return the warnings that an embedded node logs when it starts."""
    lines = setting_warnings(config) + path_warnings(config) + duration_warnings(config.raft_config())
    if exposed := _exposed_argument(config):
        lines.append(f"insecure: {exposed}: anyone who can connect can read and write all data")
    return lines


# --- merging


def _load(source: ConfigLike, arguments: Arguments, *, uses_stored_address: bool) -> NodeConfig:
    """Return the configuration `source`, completed from the data directory."""
    path, name = arguments.get("node.data"), arguments.get("cluster.node_id")
    flags = {"node.data": directory_of(path) or None, "cluster.node_id": None if name is None else parse_node_id(name)}
    config = _with_values(_loaded(source, flags), {key: value for key, value in flags.items() if value is not None})
    if path is not None and not directory_of(path):
        return config
    config = with_stored_names(config)
    if uses_stored_address:
        config = with_stored_address(config)
    if arguments.get("node.peer_listen") and config.origin("node.peer_advertise").startswith("directory"):
        config = _with_values(config, {"node.peer_advertise": ""})  # the stored address is outdated
    return config


def _loaded(source: ConfigLike, flags: Mapping[str, Any] | None = None) -> NodeConfig:
    """Return the argument `config`, which is loaded with `flags` if it is a path. Raises ConfigError."""
    if isinstance(source, str | os.PathLike):
        return load_config(os.fspath(source), flags=flags)
    if not isinstance(source, NodeConfig):
        raise ConfigError(f"config is a {type(source).__name__}: give the path of a TOML file, or load_config(...)")
    return source


def _with_arguments(config: NodeConfig, arguments: Arguments, *, is_loaded: bool) -> NodeConfig:
    """Return `config` with the arguments that were given. Only a loaded configuration has a default directory."""
    checked_settings(arguments.get("replication.consistency_level"), arguments.get("limits.value_bytes"))
    if (memory := arguments.get("limits.memory_bytes")) is not None and not (
        type(memory) is int and 0 <= memory <= 2**60
    ):
        raise ConfigError(f"memory_bytes = {memory!r}: give a whole number of bytes, such as 2 * 1024**3")
    values = {key: value for key, value in arguments.items() if value and key != "sharding"}
    if (path := arguments.get("node.data")) is not None or not is_loaded:
        values["node.data"] = directory_of(path) or "memory"
    if (name := arguments.get("cluster.node_id")) is not None:
        values["cluster.node_id"] = parse_node_id(name)
    if join := values.get("cluster.join"):
        values["cluster.join"] = _join_addresses(join)
    if tls := values.get("node.tls"):
        values |= _tls_values(tls, values.get("cluster.node_id", config.node_id))
    config = _with_values(config, values)
    return config if (shards := arguments.get("sharding")) is None else _with_shards(config, shards)


def _with_values(config: NodeConfig, values: Mapping[str, Any]) -> NodeConfig:
    """Return `config` with the settings that `values` has by their keys."""
    for key, value in values.items():
        config = config.with_value(key, value, ARGUMENT)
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


def _tls_values(tls: Tls, node: str) -> dict[str, str]:
    """Return the settings for the argument `tls`. Raises ConfigError unless `node` can use it."""
    Credentials(tls, node)  # settings without a certificate would otherwise mean "no TLS"
    return {
        ("node.tls" if name == "mode" else f"node.tls_{name}"): os.fspath(each) for name, each in asdict(tls).items()
    }


def _with_shards(config: NodeConfig, shards: ShardCount | Sharding) -> NodeConfig:
    """Return `config` with the argument `shards`. A Sharding replaces all of the file's shard settings."""
    fields = sharding_fields(shards)
    if isinstance(shards, Sharding):
        config = replace(config, origins={key: at for key, at in config.origins.items() if key not in SHARDING_FIELDS})
    return _with_values(config, {key: fields[name] for key, name in SHARDING_FIELDS.items() if name in fields})


def _with_stored_cluster(config: NodeConfig) -> NodeConfig:
    """Return `config` with the cluster's name, if omitted, taken from the data directory."""
    with suppress(StorageError, ValueError):  # the node's start reports an unusable directory
        if not config.names_cluster and directory_of(data := config.node.data) and (identity := stored_identity(data)):
            return config.with_value("cluster.name", identity.cluster, f"directory {data}")
    return config


def _with_raft_settings(config: NodeConfig, raft: RaftConfig) -> NodeConfig:
    """Return `config` with the timing and limits of `raft`."""
    return replace(config, raft=_AllRaftSettings(*(getattr(raft, name) for name in SETTINGS)))


def _with_peers(config: NodeConfig, addresses: Mapping[str, str], raft: RaftConfig) -> NodeConfig:
    """Return `config` with the voters of `raft` as its peers, and without the default ports."""
    values: dict[str, Any] = {"cluster.peers": tuple(Peer(name, addresses.get(name, "")) for name in raft.voters)}
    if not config.is_set("node.listen"):
        values["node.listen"] = ""
    if not addresses:
        if config.origin("node.peer_listen") == ARGUMENT:
            raise ConfigError(
                "peer_listen: peers without addresses run in this process, and need no port: give peers as "
                "{name: 'host:port'}, or omit peer_listen"
            )
        values["node.peer_listen"] = ""
    return _with_values(config, values)


def _without_peers(config: NodeConfig, raft: RaftConfig) -> NodeConfig:
    """Return `config` for a node that was given no peers. It is its own only peer, and so may found a cluster.

    A node with a directory and a fixed peer port may not: it can belong to a grown cluster, and have lost its volume.
    With port 0, no cluster finds it again after any restart.
    """
    config = _with_peers(config, {raft.node_id: config.node.peer_advertise}, raft)
    if config.peer_listen and not config.peer_listen.endswith(":0") and directory_of(config.node.data):
        return _with_values(config, {"cluster.peers": (), "node.peer_listen": config.peer_listen})
    return config


# --- validation


def _checked(config: NodeConfig, *, joins: bool = False) -> NodeConfig:
    """Return `config`. Raises ConfigError if others can't connect to the node, or could do so without TLS."""
    check_kind(config.transport.kind, "transport")
    exposed = _exposed_argument(config)
    if config.cluster.join and not config.peer_listen:
        raise ConfigError(
            f"join needs the peer address of {config.node_id}: give peer_listen='host:port' instead of peers"
        )
    if config.peer_listen and (config.peers or config.cluster.join or joins):
        _check_advertised(config)
    if exposed and not config.node.insecure:
        raise ConfigError(
            f"{exposed}: other machines could connect without TLS; pass tls=aegis.Tls(...), use 127.0.0.1, or pass "
            "insecure=True on a trusted network"
        )
    return config


def _check_advertised(config: NodeConfig) -> None:
    """Raise ConfigError if a port of the node has no address at which others can connect."""
    node, bound = config.node, config.listening_at(clients=CLIENT_PORT, peers=PEER_PORT)  # any ports will do
    if not bound.peer_advertise:
        own = {peer.id: peer.address for peer in config.cluster.peers}.get(config.node_id)
        key = f"peers[{config.node_id!r}]" if own else "peer_listen"
        _refuse_address(key, own or config.peer_listen, "peer_advertise", node.peer_advertise)
    if node.listen and not bound.advertise:
        _refuse_address("listen", node.listen, "advertise", node.advertise)


def _refuse_address(key: str, listen: str, setting: str, advertise: str) -> NoReturn:
    """Raise ConfigError for the address `advertise`, or for `listen` if there is none."""
    key, given = (setting, advertise) if advertise else (key, listen)
    raise ConfigError(
        f"{key} = {given!r}: others can't connect to a wildcard address: advertise a reachable one with {setting}, "
        "such as '10.0.0.4:7480'"
    )


def _exposed_argument(config: NodeConfig) -> str:
    """Return, as "name = value", an argument that lets other machines connect without TLS; "" if there is none."""
    own = {
        name: getattr(config.node, name) for name in ("http", "listen", "advertise", "peer_listen", "peer_advertise")
    }
    peers = {f"peers[{peer.id!r}]": peer.address for peer in config.cluster.peers}
    for name, address in (own | peers).items():
        if address and not is_loopback(parse_address(address, what=name, any_port=name in own)):
            return "" if (tls := config.tls()) and tls.mode == "require" else f"{name} = {address!r}"
    return ""
