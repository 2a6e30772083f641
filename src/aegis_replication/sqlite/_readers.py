"""The connections on which an SQLiteEngine's queries run.

Beginning and ending a snapshot costs more than a simple query does, so queries share one until the next commit begins.
An idle connection holds either a snapshot that the next commit rolls back, or no transaction.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Lock
from typing import Any, Final

from aegis_replication.errors import StorageError
from aegis_replication.sqlite._caches import EmptyContainers
from aegis_replication.sqlite._connection import GuardedConnection, is_in_transaction

SHARERS_MAX: Final = 1_000
"""The number of queries that use one snapshot at most, because each may leave savepoints in it."""


class Readers:
    """A pool of connections that can't write. Any thread may use it. `connect` returns a new one."""

    def __init__(self, connect: Callable[[], GuardedConnection], containers: EmptyContainers) -> None:
        self._connect, self._containers = connect, containers
        self._idle: list[GuardedConnection] = []
        self._period: object = object()  # a new one between any two commits, and None during one
        self._lock = Lock()  # guards both
        self.schema_changes = 0  # the commits that may have changed the schema. The writer counts them

    def run(self, handler: Callable[[Any], Any], request: object, may_share: bool) -> Any:
        """Return the result of a handler. Unless it `may_share` a snapshot, its first read begins a new one."""
        with self._lock:
            db, period = self._idle.pop() if self._idle else None, self._period
        try:
            db = db or self._connect()
            if not may_share:
                db.end_snapshot()
            if db.schema_changes != self.schema_changes:  # a pragma such as index_list wouldn't reload the schema
                db.schema_changes = self.schema_changes
                db.own("select 1 from sqlite_schema where 0")
            if self._containers.by_name:
                return self._containers.guard(db.serve, handler, request)
            return db.serve(handler, request)
        except sqlite3.OperationalError as error:
            if getattr(error, "sqlite_errorcode", 0) & 0xFF != sqlite3.SQLITE_CANTOPEN:
                raise
            raise StorageError(f"{error}: raise `ulimit -n`, since each shard needs about 7 open files") from error
        finally:
            if db and not db.is_resting and is_in_transaction(db):  # after a fault, or a block that hasn't ended
                db.disconnect()
            elif db:
                with self._lock:
                    if not may_share or period is None or period is not self._period or db.shared_by >= SHARERS_MAX:
                        db.end_snapshot()
                    self._idle.append(db)

    @contextmanager
    def without_snapshots(self) -> Iterator[None]:
        """In the writer: run a block that commits or empties the WAL. No snapshot that began before its end is kept."""
        with self._lock:
            self._period = None
            for db in self._idle:
                db.end_snapshot()
        try:
            yield
        finally:
            self._period = object()

    def close(self) -> None:
        """Close all connections, while no query runs."""
        while self._idle:
            db = self._idle.pop()
            db.end_snapshot()  # a cursor in a traceback would put off the closing, and so keep the snapshot's lock
            db.disconnect()
