"""Protects the files of an engine whose method has outlasted its node's stop, and may still write to them."""

import logging
import threading
from collections.abc import Callable
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._server.engines.slow_tasks import describe
from aegis_replication._server.runtime.machine_threads import MachineThreads
from aegis_replication.errors import StorageError
from aegis_replication.storage.base import Storage

log = logging.getLogger("aegis.node")

_in_use: Final[set[int]] = set()  # the ids of such storages, because one in memory has no lock


def close_after_engines(node: NodeId, threads: MachineThreads, storage: Storage, close: Callable[[], None]) -> None:
    """Call `close`, which releases `storage`: at once, or in the background when the last of `threads` has ended."""
    if not (left := threads.threads):
        close()
        return
    for each in threads.running:
        text = "node=%s group=%d: stopping although %s. The data stays locked until that call or this process ends"
        log.warning(text, node, each.task.group, describe(each))

    def close_later() -> None:
        """Wait for the threads, and then release the storage."""
        for thread in left:
            thread.join()
        try:
            close()
        finally:
            _in_use.discard(id(storage))

    _in_use.add(id(storage))
    threading.Thread(target=close_later, name="aegis-abandoned", daemon=True).start()


def require_no_abandoned_engine(node: NodeId, storage: Storage) -> None:
    """Raise StorageError if an engine of an earlier node on `storage` is still running."""
    if id(storage) in _in_use:
        raise StorageError(f"{node}: a method of its engine has been running since before its stop: let it end first")
