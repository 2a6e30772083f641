"""How a simulated process opens its disk store."""

from itertools import chain
from typing import Any, Final

from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage._disk_store.opening import EXPORTS_NAME, expand_checkpoints
from aegis_replication.storage.directory import storage_errors
from aegis_replication.storage.snapshots import FileSnapshots

_BATCH_BYTES: Final = 300  # two or three writes, so that batches end within entries


def open_state(host: Any) -> DiskState | None:
    """Return the disk state of a starting process. None for the memory store."""
    disk, storage = host.disk, host.storage
    if disk.store is None:
        return None
    disk.faults["store_unflushed_lost"] += disk.store.reopen()
    snapshots = storage.snapshots
    exports = FileSnapshots(disk, f"{storage.path}/{EXPORTS_NAME}", cluster=snapshots.cluster)
    with storage_errors(storage.path):
        disk.make_directory(exports.path)
    state = DiskState(disk.store, snapshots, exports, disk.random, _BATCH_BYTES)
    if disk.store.is_retiring:
        expand_checkpoints(
            snapshots, lambda *which: chain(*map(state.space.expand_checkpoint_piece, snapshots.pieces(*which)))
        )
        disk.store = None
        return None
    return state
