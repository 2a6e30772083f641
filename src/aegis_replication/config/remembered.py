"""Settings that a restart may omit because the data directory has them: the names and the peer address.

Peers dial the address of the last start. A node that came up at the default address instead would be unreachable.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from aegis_replication._base.paths import directory_of as directory_of
from aegis_replication._base.system.files import sync_with_metadata
from aegis_replication.config.loading import load_config
from aegis_replication.config.paths import path_beside_file
from aegis_replication.config.settings import NodeConfig
from aegis_replication.errors import ConfigError
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import has_identity, read_identity, storage_errors
from aegis_replication.storage.files import RealFiles

FILE_NAME: Final = "peer-address"

_PEER_ADDRESS_KEYS: Final = ("node.peer_listen", "node.peer_advertise")


def load_node_config(path: str | Path | None, flags: Mapping[str, Any]) -> NodeConfig:
    """Return the result of `load_config`, with omitted names and peer addresses taken from the data directory."""
    config = with_stored_names(load_config(path, flags=flags))
    refuse_overlooked_data(config)
    if _has_peer_address(config):
        return config
    return with_stored_names(load_config(path, flags={**flags, **_read_stored_address(config.node.data)}))


def with_stored_address(config: NodeConfig) -> NodeConfig:
    """Return `config` with the peer address, if omitted, taken from the data directory."""
    if not _has_peer_address(config):
        for key, address in _read_stored_address(config.node.data).items():
            config = config.with_value(key, address, f"directory {config.node.data}")
    return config


def _has_peer_address(config: NodeConfig) -> bool:
    """Return whether `config` sets this node's peer address."""
    return any(map(config.is_set, _PEER_ADDRESS_KEYS)) or config.node_id in [peer.id for peer in config.cluster.peers]


def with_stored_names(config: NodeConfig) -> NodeConfig:
    """Return `config` with the cluster's and the node's name, where omitted, taken from the data directory."""
    if identity := stored_identity(config.node.data):
        origin = f"directory {config.node.data}"
        if not config.names_cluster:
            config = config.with_value("cluster.name", identity.cluster, origin)
        if not config.cluster.node_id:
            config = config.with_value("cluster.node_id", identity.node, origin)
    return config


def stored_identity(directory: str) -> Identity | None:
    """Return the identity of a data directory without locking it; None for a new one. Raises StorageError."""
    with storage_errors(directory):
        return read_identity(RealFiles(), directory) if has_identity(directory) else None


def refuse_overlooked_data(config: NodeConfig) -> None:
    """Raise ConfigError if the node would begin without data, although it has some beside its configuration file.

    The node doesn't take that directory, which may be an old copy, and would then lack votes and writes.
    """
    found = path_beside_file(config, "data")
    identity = stored_identity(found) if found and not stored_identity(config.node.data) else None
    if identity and (config.cluster.node_id or identity.node) == identity.node:
        raise ConfigError(
            f"node.data refers to the new directory {Path(config.node.data).absolute()}, but {found} has the data of "
            f"node {identity.node}: set node.data to the absolute path of the one that you mean"
        )


def remember_address(config: NodeConfig, directory: str) -> None:
    """Store the peer address that this node was started with in `directory`. Disk errors are ignored."""
    addresses = {"node.peer_listen": config.peer_listen, "node.peer_advertise": config.peer_advertise}
    if addresses != _read_stored_address(directory):
        replace_file(Path(directory, FILE_NAME), msgspec.json.encode(addresses))


def replace_file(path: Path, line: bytes, *, durable: bool = True) -> None:
    """Atomically replace an optional file of a data directory with one line. Disk errors are ignored."""
    temporary = path.with_suffix(".tmp")
    with contextlib.suppress(OSError):
        temporary.unlink(missing_ok=True)
        temporary.touch(0o600, exist_ok=False)
        with temporary.open("wb") as file:
            file.write(line + b"\n")
            if durable:
                file.flush()
                sync_with_metadata(file.fileno())
        temporary.replace(path)


def _read_stored_address(directory: str) -> dict[str, str]:
    """Return the stored address settings, or an empty dict if the file is missing or unreadable."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        kept = msgspec.json.decode(Path(directory, FILE_NAME).read_bytes(), type=dict[str, str])
        return {key: kept[key] for key in _PEER_ADDRESS_KEYS if key in kept}
    return {}
