"""The version of SQLite under a node's machines. Another one can write other rows for the same statement."""

import contextlib
import logging
import re
import sys
from pathlib import Path
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication.config.remembered import replace_file
from aegis_replication.storage.directory import SQLITE_VERSION_NAME

log = logging.getLogger("aegis.node")

_HAS_CHANGED: Final = (
    "node=%s: SQLite has changed from %s to %s, so the same statement can write different rows. If your engine uses "
    "SQLite, give all nodes this version, and run `aegis snapshot take` before a node joins or a shard moves"
)


def loaded_sqlite_version() -> str:
    """Return the version of SQLite; "" if the program hasn't imported `sqlite3`."""
    return getattr(sys.modules.get("sqlite3"), "sqlite_version", "")


def record_sqlite_version(directory: Path, node: NodeId) -> None:
    """Store the loaded version in `directory`, and warn if the node last ran with another.

    The header of a database names the version too, but closing that file would drop this process's locks on it.
    """
    path, version, stored = directory / SQLITE_VERSION_NAME, loaded_sqlite_version(), ""
    with contextlib.suppress(OSError):
        stored = path.read_text("ascii", "replace").strip()
    if version and version != stored:
        if re.fullmatch(r"[\d.]{5,20}", stored):  # a missing or damaged file counts as unchanged
            log.warning(_HAS_CHANGED, node, stored, version)
        replace_file(path, version.encode())
