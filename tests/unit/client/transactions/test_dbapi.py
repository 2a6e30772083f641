"""Tests of DbApiResource with fake drivers. tests/external/postgres has the tests with real ones."""

import asyncio
import re
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from aegis_replication import sync
from aegis_replication._client.transactions import dbapi
from aegis_replication._client.transactions.drivers import FORMAT_ID
from aegis_replication.transaction import CommitIncomplete, DbApiResource, PrepareRefused, RecoveryReport
from tests.support import variants
from tests.support.fake_resources import FakeResource, fail

Triple = tuple[int, str, str]


def xa_row(xid: Triple) -> tuple[int, int, int, bytes]:
    """Return the row of XA RECOVER for an xid."""
    return xid[0], len(xid[1]), len(xid[2]), (xid[1] + xid[2]).encode()


ODD_FORMS: dict[str, Callable[[Triple], Any]] = {
    "global id in a triple": lambda xid: (0, xid[1], ""),
    "global id": lambda xid: xid[1],
    "row": xa_row,
    "mapping": lambda xid: dict(enumerate(xa_row(xid))),
}


class Server:
    """A database whose driver lists each prepared xid as `form` returns it."""

    def __init__(self, form: Callable[[Triple], Any] = tuple) -> None:
        self.form = form
        self.rows: list[str] = []
        self.prepared: dict[Triple, list[str]] = {}
        self.others: list[Any] = []  # the entries of other transaction managers
        self.ignored: set[str] = set()  # the methods that report success without doing anything


class Connection:
    """A connection of an unknown driver."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.work: list[str] = []
        self.own: Any = None

    def xid(self, *parts: Any) -> Any:
        return parts

    def tpc_begin(self, xid: Triple) -> None:
        self.own = xid

    def tpc_prepare(self) -> None:
        if "prepare" not in self.server.ignored:
            self.server.prepared[self.own] = self.work

    def tpc_commit(self, xid: Any = None) -> None:
        if "commit" not in self.server.ignored:
            self.server.rows += self._take(xid or self.own)

    def tpc_rollback(self, xid: Any = None) -> None:
        self._take(xid or self.own)

    def tpc_recover(self) -> list[Any]:
        return [*self.server.others, *map(self.server.form, self.server.prepared)]

    def close(self) -> None:
        pass

    def _take(self, xid: Any) -> list[str]:
        (found,) = (each for each in self.server.prepared if xid in (each, self.server.form(each)))
        return self.server.prepared.pop(found)


class MariaDbConnection(Connection):
    """A connection of MariaDB Connector/Python, which is also its cursor."""

    __module__ = "mariadb.connections"
    description = None
    autocommit = False

    def xid(self, *parts: Any) -> Any:
        assert len(parts[1] + parts[2]) <= 64
        return parts

    def tpc_commit(self, xid: Any = None) -> None:
        assert self.own, "Transaction not started."
        super().tpc_commit()

    def cursor(self) -> Any:
        return self

    def execute(self, statement: str) -> None:
        if found := re.fullmatch(rf"XA commit X'(\w+)', X'(\w+)', {FORMAT_ID}", statement):
            assert self.autocommit, "XAER_OUTSIDE"
            super().tpc_commit((FORMAT_ID, *(bytes.fromhex(part).decode() for part in found.groups())))
        else:
            self.autocommit = statement.endswith("autocommit = 1")


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Iterator[sync.Client]:
    monkeypatch.setattr(dbapi, "RETRY_SECONDS", ())
    with sync.LocalCluster(1) as cluster:
        yield cluster.client()


def order(db: sync.Client, resource: DbApiResource) -> None:
    with db.transaction() as tx:
        tx.enlist(resource).work.append("order")
        tx.put("order", "")


@variants.quick("global id in a triple")
@pytest.mark.parametrize("form", [*ODD_FORMS.values(), lambda xid: ()], ids=[*ODD_FORMS, "nothing"])
def test_unsupported_xid_listing_fails_prepare_and_leaves_nothing_prepared(db: Any, form: Any) -> None:
    server = Server(form)

    with pytest.raises(PrepareRefused, match="the driver is unsupported"):
        order(db, DbApiResource("a", partial(Connection, server)))

    assert (db.get("order"), server.rows, server.prepared) == (None, [], {})


def test_prepare_that_silently_discards_the_work_is_refused(db: Any) -> None:
    server = Server()
    server.ignored = {"prepare"}

    with pytest.raises(PrepareRefused, match="a statement has failed"):
        order(db, DbApiResource("a", partial(Connection, server)))

    assert db.get("order") is None


@pytest.mark.long
def test_commit_that_leaves_the_work_prepared_is_incomplete_until_it_succeeds(db: Any) -> None:
    resource = DbApiResource("a", partial(Connection, server := Server()))
    server.ignored = {"commit"}
    with pytest.raises(CommitIncomplete):
        order(db, resource)

    report = db.recover_resources([resource], grace=0)
    server.ignored = set()

    assert "still prepared" in str(report.errors["a"])
    assert db.recover_resources([resource], grace=0) == RecoveryReport(committed=report.unconfirmed)
    assert server.rows == ["order"]


def test_entries_of_other_transaction_managers_are_ignored(db: Any) -> None:
    resource = DbApiResource("a", partial(Connection, server := Server()))
    similar = f"aegis:{16 * '0'}:{12 * '0'}:{24 * '0'}"
    server.others = [(None, "other", None), (7, similar, "a"), (FORMAT_ID, b"\xff", b""), (1, 1, 0, b"\xff"), "other"]

    order(db, resource)

    assert db.recover_resources([resource], grace=0) == RecoveryReport()
    assert server.rows == ["order"]


async def test_xid_that_the_driver_lists_under_its_postgresql_name_is_recovered() -> None:
    server = Server()
    server.others = [(0, f"{FORMAT_ID}_{parts}", "") for parts in ("YQ==_Yg==", "Y_Y", "/w==_/w==")]

    assert await DbApiResource("b", partial(Connection, server)).recover() == ["a:b"]


async def test_release_closes_the_connection_and_leaves_the_work_prepared() -> None:
    resource = DbApiResource("a", partial(Connection, Server()))
    connection = await resource.begin("order:a")
    connection.close = Mock()
    await resource.prepare("order:a")

    await resource.release("order:a")

    assert (connection.close.call_count, await resource.recover()) == (1, ["order:a"])


@variants.quick("aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa")
@pytest.mark.parametrize("name", ["a", 64 * "a"])
def test_mariadb_commits_and_recovers_under_any_name(db: Any, name: str) -> None:
    connect = partial(MariaDbConnection, server := Server(xa_row))
    resource = DbApiResource(name, connect)
    order(db, resource)
    server.ignored = {"commit"}
    with pytest.raises(CommitIncomplete):
        order(db, resource)
    server.ignored = set()

    report = db.recover_resources([DbApiResource("b", connect), resource], grace=0)

    assert (len(report.committed), report.is_complete) == (1, True)
    assert server.rows == ["order", "order"]


@variants.quick("Connection-row-True")
@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(("driver", "form"), [(MariaDbConnection, "row"), *((Connection, form) for form in ODD_FORMS)])
def test_xid_overlooked_by_an_earlier_release_is_never_presumed_aborted(
    db: Any, driver: Any, form: str, has_record: bool
) -> None:
    resource = DbApiResource("a", partial(driver, server := Server(ODD_FORMS[form])))
    earlier = FakeResource("a")
    earlier.once["before commit"] = fail
    with pytest.raises(CommitIncomplete):
        db.transact(lambda tx: tx.enlist(earlier))
    (xid,) = earlier.prepared
    server.prepared[FORMAT_ID, *xid.rsplit(":", 1)] = ["order"]
    if not has_record:
        db.recover_resources([FakeResource("a")])

    report = db.recover_resources([resource], grace=0)
    if not has_record:
        asyncio.run(resource.commit(xid))

    assert report == (RecoveryReport(committed=[xid]) if has_record else RecoveryReport(foreign=[xid]))
    assert server.rows == ["order"]


class StallingConnection(Connection):
    """A pooled connection to PostgreSQL, whose statements fail. It blocks in `step` until `resumed` is set."""

    __module__ = "psycopg2"

    def __init__(self, step: str) -> None:
        self.step, self.loop = step, asyncio.get_running_loop()
        self.stalled, self.closed, self.resumed = asyncio.Event(), asyncio.Event(), threading.Event()

    def connect(self) -> Any:
        self._reach("connect")
        return self

    def cursor(self) -> None:
        self._reach("cursor")
        raise ConnectionError

    def rollback(self) -> None:
        pass

    def invalidate(self) -> None:
        self._reach("invalidate")

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self.closed.set)

    def _reach(self, step: str) -> None:
        if step == self.step:
            self.loop.call_soon_threadsafe(self.stalled.set)
            self.resumed.wait()


@pytest.mark.parametrize("step", ["connect", "cursor", "invalidate"])
async def test_cancelled_call_ends_at_once_and_returns_its_connection_later(step: str) -> None:
    connection = StallingConnection(step)
    call = asyncio.create_task(DbApiResource("a", connection.connect).confirm_commit("xid", "1/1"))
    await connection.stalled.wait()

    call.cancel()
    await asyncio.wait([call], timeout=10)  # the timeouts only detect hangs
    connection.resumed.set()

    assert call.cancelled()
    await asyncio.wait_for(connection.closed.wait(), 10)


@pytest.mark.long
def test_failed_enlist_needs_no_second_connection_and_no_recovery(db: Any, caplog: Any) -> None:
    def connect() -> None:
        attempts.append("connect")
        raise ConnectionError

    attempts: list[str] = []
    with pytest.raises(ConnectionError):
        order(db, DbApiResource("a", connect))

    assert attempts == ["connect"]
    assert "recover_resources" not in caplog.text
