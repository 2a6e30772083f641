"""The blocking, thread-safe API. All calls run on one event loop in a background thread.

from aegis_replication import sync

with sync.connect("aegis://n1:7480,n2:7480") as db:
    db.put("greeting", "hello")
"""

from typing import Any

import aegis_replication
from aegis_replication.sync.client import Client as Client
from aegis_replication.sync.client import connect as connect
from aegis_replication.sync.collections.collection import Collection as Collection
from aegis_replication.sync.collections.streams import CollectionMirror as CollectionMirror
from aegis_replication.sync.collections.streams import CollectionWatch as CollectionWatch
from aegis_replication.sync.collections.views import CollectionBatch as CollectionBatch
from aegis_replication.sync.collections.views import CollectionReader as CollectionReader
from aegis_replication.sync.collections.views import CollectionTransaction as CollectionTransaction
from aegis_replication.sync.local import Database as Database
from aegis_replication.sync.local import LocalCluster as LocalCluster
from aegis_replication.sync.local import open as open
from aegis_replication.sync.local import restore as restore
from aegis_replication.sync.locks import Election as Election
from aegis_replication.sync.locks import Held as Held
from aegis_replication.sync.locks import Lease as Lease
from aegis_replication.sync.locks import Lock as Lock
from aegis_replication.sync.objects import InstanceProxy as InstanceProxy
from aegis_replication.sync.objects import MachineProxy as MachineProxy
from aegis_replication.sync.objects import ObjectHandle as ObjectHandle
from aegis_replication.sync.queues import Job as Job
from aegis_replication.sync.queues import Queue as Queue
from aegis_replication.sync.queues import QueueTransaction as QueueTransaction
from aegis_replication.sync.transactions import Snapshot as Snapshot
from aegis_replication.sync.transactions import Transaction as Transaction
from aegis_replication.sync.transactions import WriteBatch as WriteBatch
from aegis_replication.sync.watch import Mirror as Mirror
from aegis_replication.sync.watch import Watch as Watch

_ASYNC_ONLY = ("Cluster", "RaftNode", "TransactionCoordinator")

__all__ = [name for name in aegis_replication.__all__ if name not in (*_ASYNC_ONLY, "__version__")]


def __getattr__(name: str) -> Any:
    """Return a name that both APIs share, such as an error class. `__init__.pyi` lists them for type checkers."""
    if name in __all__:
        return getattr(aegis_replication, name)
    hint = f": {name} has no blocking form, use aegis_replication.{name} with await" if name in _ASYNC_ONLY else ""
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}{hint}")


def __dir__() -> list[str]:
    return sorted(__all__)
