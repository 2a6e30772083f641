"""External resources with real threads and disks: the blocking API, restarts and restores."""

import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import CancelledError
from contextlib import closing
from pathlib import Path

import pytest

from aegis_replication import AegisError, InvalidArgument, Sharding, sync
from aegis_replication.transaction import CommitIncomplete, DbApiResource, RecoveryReport
from tests.support.fake_resources import FakeResource, fail
from tests.support.variants import long


def test_blocking_resource_methods_run_on_one_worker_thread() -> None:
    threads = []

    class Blocking:
        name = "blocking"

        def prepare(self, xid: str) -> None:
            threads.append(threading.current_thread())
            db.increment("calls")  # raises on the event loop's thread

        commit = rollback = prepare

        def recover(self) -> Iterator[str]:
            yield str(db.increment("calls"))

    with sync.LocalCluster(1) as cluster:
        db = cluster.client()
        db.transact(lambda tx: tx.enlist(Blocking()))

        assert threads == 2 * threads[:1] != []
        assert db.recover_resources([Blocking()]) == RecoveryReport()


def test_cancelled_future_in_a_blocking_resource_aborts_the_transaction() -> None:
    class Pooled(FakeResource):
        def prepare(self, xid: str) -> None:
            raise CancelledError

    with sync.LocalCluster(1) as cluster:
        db = cluster.client()
        with pytest.raises(AegisError, match=r"prepare\(\) of resource a raised CancelledError"):
            db.transact(lambda tx: [tx.put("k", "1"), tx.enlist(Pooled("a"))])

        assert db.get("k") is None


def test_dbapi_resource_requires_a_connection_factory_with_two_phase_commit() -> None:
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(InvalidArgument, match="give a function"):
        DbApiResource("a", connection)
    with sync.LocalCluster(1) as cluster, pytest.raises(InvalidArgument, match="has no tpc_begin"):
        cluster.client().transaction().enlist(DbApiResource("a", lambda: sqlite3.connect(":memory:")))


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize("shards", [None, *long(Sharding(strategy="range", replication_factor=1))])
def test_xid_is_foreign_after_a_restore_but_not_after_a_restart(tmp_path: Path, shards: Sharding | None) -> None:
    resource = FakeResource("a")
    resource.once["before commit"] = fail
    with sync.open(tmp_path / "old", shards=shards) as db:
        tx = db.transaction()
        tx.enlist(resource)
        db.backup(tmp_path / "backup")
        with pytest.raises(CommitIncomplete):
            tx.commit()
    (xid,) = resource.prepared

    sync.restore(tmp_path / "backup", tmp_path / "new", cluster="aegis", same_cluster=True)

    with sync.open(tmp_path / "new") as db:
        assert db.recover_resources([resource], grace=0) == RecoveryReport(foreign=[xid])
    with sync.open(tmp_path / "old", shards=shards) as db:
        assert db.recover_resources([resource], grace=0) == RecoveryReport(committed=[xid])
