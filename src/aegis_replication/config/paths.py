"""Resolve the relative paths of a configuration file: in the working directory first, then beside the file."""

import os
from typing import Final

from aegis_replication.config.settings import NodeConfig

_INPUT_FILE_SETTINGS: Final = ("tls_cert", "tls_key", "tls_ca", "join_token_file", "rescue_token_file")


def resolve_paths(config: NodeConfig) -> NodeConfig:
    """Return `config` with the paths that exist only beside its file pointing there.

    With `peers` or `join`, a missing data directory is valid, and is created in the working directory.
    """
    may_create = config.cluster.peers or config.cluster.join
    for name in _INPUT_FILE_SETTINGS if may_create else (*_INPUT_FILE_SETTINGS, "data"):
        if found := _path_only_beside_file(config, name):
            config = config.with_value(f"node.{name}", found, config.origin(f"node.{name}"))
    return config


def path_warnings(config: NodeConfig) -> list[str]:
    """Return a warning if the node would create its data directory although there is one beside the file."""
    if found := _path_only_beside_file(config, "data"):
        new = os.path.abspath(config.node.data)
        return [f"node.data refers to the new directory {new}: to use {found}, set node.data to that path"]
    return []


def path_beside_file(config: NodeConfig, name: str) -> str | None:
    """Return the path of a [node] setting relative to the file that sets it, if that path exists."""
    path: str = getattr(config.node, name)
    kind, _, file = config.origin(f"node.{name}").partition(" ")
    if kind != "file" or not path:
        return None
    beside = os.path.join(os.path.realpath(os.path.dirname(file)), path)
    return beside if os.path.exists(beside) else None


def _path_only_beside_file(config: NodeConfig, name: str) -> str | None:
    """Return `path_beside_file`, unless the working directory has the path too."""
    found = path_beside_file(config, name)
    return found if found and not os.path.lexists(getattr(config.node, name)) else None
