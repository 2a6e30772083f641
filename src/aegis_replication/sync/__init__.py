"""The blocking, thread-safe API. All calls run on one event loop in a background thread.

from aegis_replication import sync

with sync.connect("aegis://n1:7480,n2:7480") as db:
    db.put("greeting", "hello")
"""

from typing import Any

import aegis_replication
from aegis_replication._base.lazy import lazy_names
from aegis_replication.sync.client import Client as Client
from aegis_replication.sync.client import connect as connect
from aegis_replication.sync.database import Database as Database
from aegis_replication.sync.database import open as open
from aegis_replication.sync.locks import Election as Election
from aegis_replication.sync.locks import Held as Held
from aegis_replication.sync.locks import Lease as Lease
from aegis_replication.sync.locks import Lock as Lock
from aegis_replication.sync.objects import InstanceProxy as InstanceProxy
from aegis_replication.sync.objects import MachineProxy as MachineProxy
from aegis_replication.sync.objects import ObjectHandle as ObjectHandle
from aegis_replication.sync.transactions import Snapshot as Snapshot
from aegis_replication.sync.transactions import Transaction as Transaction
from aegis_replication.sync.transactions import WriteBatch as WriteBatch
from aegis_replication.sync.watch import Mirror as Mirror
from aegis_replication.sync.watch import Watch as Watch

# The twins that are imported at their first use, and their modules.
_LATE = {
    "Collection": "sync.collections.collection",
    "CollectionMirror": "sync.collections.streams",
    "CollectionWatch": "sync.collections.streams",
    "CollectionBatch": "sync.collections.views",
    "CollectionReader": "sync.collections.views",
    "CollectionTransaction": "sync.collections.views",
    "LocalCluster": "sync.local",
    "restore": "sync.local",
    "Job": "sync.queues",
    "Queue": "sync.queues",
    "QueueTransaction": "sync.queues",
    "TransactionCoordinator": "sync._coordinator",
}
_ASYNC_ONLY = ("Cluster", "RaftNode")

__all__ = [name for name in aegis_replication.__all__ if name not in (*_ASYNC_ONLY, "__version__")]
_late_attribute, _ = lazy_names(__name__, _LATE)


def __getattr__(name: str) -> Any:
    """Return a late twin, or a name that both APIs share. `__init__.pyi` lists them for type checkers."""
    if name in __all__ and name not in _LATE:
        return getattr(aegis_replication, name)
    if name not in _ASYNC_ONLY:
        return _late_attribute(name)
    hint = f"{name} has no blocking form, use aegis_replication.{name} with await"
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}: {hint}")


def __dir__() -> list[str]:
    return sorted(__all__)
