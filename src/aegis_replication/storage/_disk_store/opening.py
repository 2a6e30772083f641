"""Opening the disk store of a data directory, reading it offline, and converting it to the memory store.

The conversion to the disk store needs no code here: a replica loads its full snapshot, and saves a checkpoint.
"""

import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from importlib.util import find_spec
from random import Random
from typing import Final

from aegis_replication._base.clock import now_seconds
from aegis_replication._base.ids import GroupId
from aegis_replication._base.system import IS_WINDOWS
from aegis_replication.errors import ConfigError, CorruptRecord
from aegis_replication.log import EntryId
from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage._disk_store.row_database import RowDatabase
from aegis_replication.storage._disk_store.table_space import TableSpace
from aegis_replication.storage.base import StoreKind
from aegis_replication.storage.files import Files, RealFiles
from aegis_replication.storage.snapshots import FileSnapshots

log = logging.getLogger("aegis.storage")

STORE_NAME: Final = "store"
EXPORTS_NAME: Final = "exports"  # where earlier releases wrote snapshots for followers
_PROGRESS_INTERVAL_SECONDS: Final = 2.0
_NEWEST_PYTHON_WITH_WHEEL: Final = (3, 14)  # of rocksdict; the extra "all" in pyproject.toml has the same bound


def require_engine() -> None:
    """Raise ConfigError unless the disk store runs on this system, and the extra "disk" is installed."""
    if IS_WINDOWS:
        raise ConfigError(
            "the disk store isn't available on Windows: use store = 'memory'. To convert a directory that has a disk "
            "store, open it once with that setting on Linux"
        )
    if find_spec("rocksdict") is not None:
        return
    advice = "python -m pip install 'aegis-replication[disk]'"
    if sys.version_info[:2] > _NEWEST_PYTHON_WITH_WHEEL:
        newest = ".".join(map(str, _NEWEST_PYTHON_WITH_WHEEL))
        advice += f"; if rocksdict has no wheel for this Python yet, use Python {newest}"
    raise ConfigError(f"the disk store needs rocksdict, which is not installed: {advice}")


def _open_engine(snapshots: FileSnapshots, files: RealFiles | None = None, *, read_only: bool = False) -> RowDatabase:
    """Open the engine in the data directory of `snapshots`."""
    require_engine()
    from aegis_replication.storage._disk_store.rocks import RocksEngine

    path = _path_in_data_directory(snapshots, STORE_NAME)
    if read_only and not os.path.isdir(path):
        raise CorruptRecord(path, 0, "the rows that a checkpoint refers to", "no such directory")
    return RocksEngine(path, read_only=read_only, files=files)


def _path_in_data_directory(snapshots: FileSnapshots, name: str) -> str:
    """Return the path of `name` in the data directory of `snapshots`."""
    return os.path.join(os.path.dirname(snapshots.path), name)


def open_state(snapshots: FileSnapshots, store: StoreKind, files: Files) -> DiskState | None:
    """Return the disk state of a recovered directory, or None for the memory store.

    `files` has locked the directory. Raises ConfigError or StorageError.
    """
    if not isinstance(files, RealFiles):  # RocksDB uses only the real disk
        files = RealFiles()
    is_on_disk = bool(snapshots.checkpoints()) or os.path.isdir(_path_in_data_directory(snapshots, STORE_NAME))
    if store == "disk" or (is_on_disk and store == "auto"):
        if not is_on_disk and snapshots.groups():
            log.info("%s: converting to the disk store", os.path.dirname(snapshots.path))
        files.remove_tree(_path_in_data_directory(snapshots, EXPORTS_NAME))
        engine = _open_engine(snapshots, files)
        try:
            return DiskState(engine, snapshots, Random())
        except BaseException:
            engine.close()
            raise
    if is_on_disk:
        expand_checkpoints(snapshots, partial(full_pieces, snapshots))
        for name in (EXPORTS_NAME, STORE_NAME):
            path = _path_in_data_directory(snapshots, name)
            if name == STORE_NAME and os.path.islink(path):  # its target may hold other files too
                log.warning(
                    "%s: removing this link: you can delete the store's files in %s", path, os.path.realpath(path)
                )
                files.unlink(path)
            else:
                files.remove_tree(path)
        log.info("%s: converted to the memory store", os.path.dirname(snapshots.path))
    return None


def expand_checkpoints(snapshots: FileSnapshots, pieces_of: Callable[[GroupId, EntryId], Iterator[bytes]]) -> None:
    """Atomically replace each checkpoint by the full snapshot that `pieces_of` returns, and log the progress."""
    root, checkpoints = os.path.dirname(snapshots.path), snapshots.checkpoints()
    written, report_at = 0, 0.0
    for number, (group, meta) in enumerate(checkpoints.items(), 1):
        writer = snapshots.create(group, meta)
        try:
            for piece in pieces_of(group, meta.id):
                writer.write(piece)
                written += len(piece)
                if now_seconds() >= report_at:
                    report_at = now_seconds() + _PROGRESS_INTERVAL_SECONDS
                    progress = f"group {number} of {len(checkpoints)}, {written >> 20} MiB written"
                    log.info("%s: converting to the memory store: %s", root, progress)
            writer.finish()
        except BaseException:
            writer.abort()
            raise


def full_pieces(snapshots: FileSnapshots, group: GroupId, snapshot: EntryId) -> Iterator[bytes]:
    """Yield the pieces of a stopped node's newest snapshot. Those of a checkpoint are completed from the engine."""
    pieces = snapshots.pieces(group, snapshot)
    if group not in snapshots.checkpoints():
        yield from pieces
        return
    with closing(_open_engine(snapshots, read_only=True)) as engine:
        space = TableSpace(engine, Random())
        for piece in pieces:
            yield from space.expand_checkpoint_piece(piece)
