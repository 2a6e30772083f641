"""The small files in `machines/` that describe a node's own machine, also to the commands that run without it."""

from pathlib import Path
from typing import Final

from aegis_replication.storage.directory import MACHINES_NAME

KIND_NAME: Final = "kind"
"""The file that names the machine. It also marks a node that holds no shard at the moment."""

ENGINE_NAME: Final = "engine"  # an empty file, which says that the machine is a StorageEngine
RECORDED_NAME: Final = "recorded"  # an empty file, which says that the engine is an SQLiteEngine
DURABLE_NAME: Final = "durable"  # an empty file, which says that the machine continues from its files at a start


def read_kind(marker: Path) -> str:
    """Return the recorded kind; "" if there is none. A power failure can leave a new file empty, or full of zeros."""
    return marker.read_text("utf-8").strip("\0") if marker.exists() else ""


def kind_of_durable_machine(directory: str) -> str:
    """Return the kind of a data directory's machine if it continues from its own files at a start, or else ""."""
    root = Path(directory, MACHINES_NAME)
    # A directory of an earlier release can have only the second file.
    is_durable = any((root / name).exists() for name in (DURABLE_NAME, RECORDED_NAME))
    return read_kind(root / KIND_NAME) if is_durable else ""
