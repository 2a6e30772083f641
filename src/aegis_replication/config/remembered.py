"""The address at which a node listened for its peers last, kept in its data directory for starts that name none.

The others call the node there. If it came up at the default address instead, it would cut itself off.
"""

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from aegis_replication.config.loading import load_config
from aegis_replication.config.settings import DEFAULT, NodeConfig

FILE_NAME: Final = "peer-address"

_KEYS: Final = ("node.peer_listen", "node.peer_advertise")


def load_node_config(path: str | Path | None, flags: Mapping[str, Any]) -> NodeConfig:
    """As load_config; where nothing says the node's own peer address, its data directory does."""
    config = load_config(path, flags=flags)
    if any(config.origin(key) != DEFAULT for key in _KEYS) or config.node_id in [p.id for p in config.cluster.peers]:
        return config
    return load_config(path, flags={**flags, **_read(config.node.data)})


def remember_address(config: NodeConfig) -> None:
    """Keep the peer address that this node was started with; a disk without room for it is no reason to stop."""
    told = {"node.peer_listen": config.peer_listen, "node.peer_advertise": config.peer_advertise}
    if told == _read(config.node.data):
        return
    path = Path(config.node.data, FILE_NAME)
    aside = path.with_suffix(".tmp")
    with contextlib.suppress(OSError):
        aside.unlink(missing_ok=True)
        aside.touch(0o600, exist_ok=False)
        with aside.open("wb") as file:
            file.write(msgspec.json.encode(told) + b"\n")
            file.flush()
            os.fsync(file.fileno())
        aside.replace(path)


def _read(directory: str) -> dict[str, str]:
    """What was kept; nothing where that can't be read, as in a directory that is new."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        kept = msgspec.json.decode(Path(directory, FILE_NAME).read_bytes(), type=dict[str, str])
        return {key: kept[key] for key in _KEYS if key in kept}
    return {}
