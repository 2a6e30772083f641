"""DbApiResource with the async client: failed statements, lost connections, pools, wrong servers and concurrency."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import psycopg
import pytest
from psycopg.rows import dict_row, scalar_row
from psycopg2.extras import RealDictCursor
from psycopg_pool import AsyncConnectionPool, ConnectionPool

import aegis_replication as aegis
from aegis_replication._client.transactions import dbapi
from aegis_replication.transaction import CommitIncomplete, DbApiResource, PrepareRefused, RecoveryReport, Transaction
from tests.support.fake_resources import FakeResource, fail
from tests.support.postgres import INSERT, POOLED, Stores, connector, execute, resolved, sql
from tests.support.waiting import until

OTHER_SESSIONS = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


@pytest.fixture
async def db(stores: Stores) -> AsyncIterator[aegis.Client]:
    async with aegis.connect(stores.address, timeout=120) as client:
        yield client


async def fill(stores: Stores, tx: Transaction, name: str = "order") -> Any:
    """Add an order to all stores, and return the connection to the last one."""
    await tx.put(name, "")
    for resource in stores.resources:
        await execute(connection := await tx.enlist(resource), INSERT, [name])
    return connection


async def wait_until_closed(stores: Stores) -> None:
    """Wait until no connection is open, except the idle ones of a pool."""
    condition = "AND state <> 'idle'" if stores.driver in POOLED else ""
    for dsn in stores.servers:
        while await asyncio.to_thread(sql, dsn, f"SELECT pid {OTHER_SESSIONS} {condition}"):
            pass


async def leave_prepared(stores: Stores, db: Any) -> str:
    """Commit an order, leave it prepared in the last resource, and return its xid there."""
    resource = stores.resources[-1]

    async def commit(xid: str) -> None:
        await resource.release(xid)
        await fail()

    resource.commit = commit
    with pytest.raises(CommitIncomplete):
        await db.transact(partial(fill, stores))
    del resource.commit
    (xid,) = await resource.recover()
    return xid


@contextmanager
def as_clerk(stores: Stores, *denied: str) -> Iterator[None]:
    """Connect the last resource as an ordinary user, who lacks the privileges `denied` and may become `tenant`."""
    dsn = stores.servers[1]
    stores.resources[1] = stores.resource("b", f"{dsn} user=clerk")
    for each in denied:
        sql(dsn, f"REVOKE {each} FROM public")
    try:
        yield
    finally:
        for each in denied:
            sql(dsn, f"GRANT {each} TO public")


def use_one_server(stores: Stores) -> None:
    """Replace the resources with two databases of one server, under names of the greatest length."""
    stores.servers = [stores.servers[0], f"{stores.servers[0]} dbname=other"]
    stores.resources = [stores.resource(64 * name, dsn) for name, dsn in zip("ab", stores.servers, strict=True)]


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (["SELECT 1 / 0"], "can't prepare .a statement has failed"),
        (["SELECT pg_terminate_backend(pg_backend_pid())"], "can't prepare .a statement has failed"),
        (["ROLLBACK"], "can't prepare .the program committed or rolled back"),
        (["ROLLBACK", "BEGIN", "INSERT INTO orders VALUES ('half')"], "can't prepare .the program committed"),
        (["INSERT INTO orders VALUES ('order')"], "violates unique constraint"),  # deferred until the prepare
    ],
)
async def test_swallowed_sql_error_aborts_the_whole_transaction(
    stores: Stores, db: Any, statements: list[str], message: str
) -> None:
    connection = await fill(stores, tx := db.transaction())
    for statement in statements:
        with suppress(Exception):
            await execute(connection, statement)

    with pytest.raises(Exception, match=message):
        await tx.commit()

    assert stores.orders() == []
    await wait_until_closed(stores)


async def test_commit_survives_the_loss_of_its_prepared_connection(stores: Stores, db: Any) -> None:
    last = FakeResource("last")
    terminate = f"SELECT pg_terminate_backend(pid) {OTHER_SESSIONS}"
    last.once["after prepare"] = partial(asyncio.to_thread, sql, stores.servers[0], terminate)

    async with db.transaction() as tx:
        await fill(stores, tx)
        await tx.enlist(last)

    assert stores.orders() == ["order"]


async def test_recovery_clears_a_prepare_that_outlives_its_cancellation(stores: Stores, db: Any) -> None:
    dsn = stores.servers[1]
    with psycopg.connect(dsn) as blocker:
        blocker.execute(INSERT, ["order"])
        committing = asyncio.create_task(db.transact(partial(fill, stores)))
        while not await asyncio.to_thread(sql, dsn, f"SELECT pid {OTHER_SESSIONS} AND wait_event = 'transactionid'"):
            assert not committing.done()
        committing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await committing
        blocker.rollback()
    if stores.driver in POOLED:  # the cancelled call's thread returns its connection after the server has finished
        pool = stores.resources[1]._connect.__self__.pool
        await asyncio.to_thread(until, "the connection is returned", lambda: not pool.checkedout())
    await wait_until_closed(stores)

    stores.recover()

    assert stores.orders() == []


async def test_recovery_ignores_other_transaction_managers(stores: Stores, db: Any) -> None:
    others = {
        "other",
        "",
        "aegis:other",
        "7_YQ==_Yg==",
        "1095059283_/w==_/w==",
        "1095059283_Y_Y",
        "1095059283_YQ==_Yg==",
    }
    for gid in others:
        sql(stores.servers[0], f"BEGIN; PREPARE TRANSACTION '{gid}'")

    await db.transact(partial(fill, stores))

    assert stores.recover() == RecoveryReport()
    assert set(sql(stores.servers[0], "SELECT gid FROM pg_prepared_xacts")) == others


async def test_concurrent_transactions_and_recoveries_share_the_resources(stores: Stores, db: Any) -> None:
    names = [f"order {each}" for each in range(8)]

    ordering = asyncio.gather(*(db.transact(partial(fill, stores, name=name)) for name in names))
    for _ in range(10):
        await db.recover_resources(stores.resources, grace=0)
    await ordering

    assert stores.orders() == names
    await wait_until_closed(stores)


@pytest.mark.parametrize("stores", ["pg8000", "sqlalchemy+pg8000"], indirect=True)  # the other drivers raise
@pytest.mark.parametrize(("method", "rows"), [("commit", ["first"]), ("rollback", [])])
async def test_manual_commit_or_rollback_of_an_enlisted_connection_aborts_the_transaction(
    stores: Stores, db: Any, method: str, rows: Any
) -> None:
    connection = await (tx := db.transaction()).enlist(stores.resources[1])
    await execute(connection, INSERT, ["first"])
    getattr(connection, method)()
    await fill(stores, tx)

    with pytest.raises(PrepareRefused, match="committed or rolled back the connection"):
        await tx.commit()

    assert sql(stores.servers[1], "DELETE FROM orders RETURNING name") == rows
    assert stores.orders() == []


async def test_closing_the_enlisted_connection_aborts_everything(stores: Stores, db: Any) -> None:
    await resolved((await fill(stores, tx := db.transaction())).close())

    with pytest.raises(PrepareRefused, match="connection is closed"):
        await tx.commit()

    assert stores.orders() == []


async def test_transaction_may_set_its_isolation_use_savepoints_or_stay_empty(stores: Stores, db: Any) -> None:
    async with db.transaction() as tx:
        await tx.enlist(stores.resource("empty", stores.servers[0]))
        connection = await tx.enlist(stores.resources[0])
        await execute(connection, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        await execute(connection, "SAVEPOINT risky")
        with pytest.raises(Exception, match="division by zero"):
            await execute(connection, "SELECT 1 / 0")
        await execute(connection, "ROLLBACK TO risky")
        await fill(stores, tx)

    assert stores.orders() == ["order"]


@pytest.mark.parametrize("stores", ["psycopg", "psycopg2", "pg8000", "pg8000.dbapi"], indirect=True)
async def test_autocommit_connection_is_atomic_or_refused(stores: Stores, db: Any) -> None:
    def connect() -> Any:
        connection = stores.connector(stores.servers[1])()
        connection.autocommit = True
        return connection

    stores.resources[1] = DbApiResource("b", connect)
    tx = db.transaction()

    with nullcontext() if "pg8000" in stores.driver else pytest.raises(Exception, match="autocommit"):
        await fill(stores, tx)
    await tx.rollback()

    assert stores.orders() == []


@pytest.mark.parametrize(
    ("stores", "option"),
    [
        ("psycopg", {"row_factory": dict_row}),
        ("psycopg", {"row_factory": scalar_row}),
        ("psycopg2", {"cursor_factory": RealDictCursor}),
    ],
    indirect=["stores"],
)
async def test_connection_may_have_its_own_row_type(stores: Stores, db: Any, option: dict[str, Any]) -> None:
    stores.resources[1] = DbApiResource("b", partial(stores.connector(stores.servers[1]), **option))
    await leave_prepared(stores, db)

    stores.recover()

    assert stores.orders() == ["order"]


@pytest.mark.parametrize("stores", POOLED, indirect=True)
async def test_one_pooled_connection_serves_commits_refusals_and_recovery(stores: Stores, db: Any, caplog: Any) -> None:
    stores.resources[1] = stores.resource("b", stores.servers[1], pool_size=1, max_overflow=0)
    await leave_prepared(stores, db)
    stores.recover()

    connection = await fill(stores, tx := db.transaction(), "order 2")
    with suppress(Exception):
        await execute(connection, "SELECT 1 / 0")
    with pytest.raises(PrepareRefused):
        await tx.commit()
    await db.transact(partial(fill, stores, name="order 3"))

    assert stores.orders() == ["order", "order 3"]
    assert [each for each in caplog.records if each.name.startswith("sqlalchemy")] == []


@pytest.mark.parametrize(
    ("stores", "kind"), [("psycopg", ConnectionPool), ("async", AsyncConnectionPool)], indirect=["stores"]
)
async def test_psycopg_pool_replaces_a_connection_that_was_left_prepared(stores: Stores, db: Any, kind: Any) -> None:
    pool = kind(stores.servers[1], min_size=1, max_size=1, close_returns=True, open=False)
    await resolved(pool.open())
    stores.resources[1] = DbApiResource("b", pool.getconn)
    await leave_prepared(stores, db)

    report = await db.recover_resources(stores.resources, grace=0)
    await db.transact(partial(fill, stores, name="order 2"))
    await resolved(pool.close())

    assert report.is_complete
    assert stores.orders() == ["order", "order 2"]


@pytest.mark.parametrize("stores", ["psycopg", "psycopg2", "pg8000"], indirect=True)
@pytest.mark.parametrize("statement", ["SELECT 1", "SELECT 1 / 0"])
async def test_prepare_through_an_opaque_wrapper_is_verified_by_listing_xids(
    stores: Stores, db: Any, statement: str
) -> None:
    class Opaque:
        def __init__(self) -> None:
            self._connection = stores.connector(stores.servers[1])()

        def __getattr__(self, name: str) -> Any:
            return partial(getattr(self._connection, name))

    stores.resources[1] = DbApiResource("b", Opaque)
    connection = await fill(stores, tx := db.transaction())
    with suppress(Exception):
        await execute(connection, statement)
    is_confirmable = statement == "SELECT 1" and stores.driver != "pg8000"

    with nullcontext() if is_confirmable else pytest.raises(Exception, match=r"can't prepare|failed transaction"):
        await tx.commit()

    assert stores.orders() == (["order"] if is_confirmable else [])


async def test_two_databases_of_one_server_commit_under_long_names(stores: Stores, db: Any) -> None:
    use_one_server(stores)
    xid = await leave_prepared(stores, db)

    assert stores.recover() == RecoveryReport(committed=[xid])
    assert stores.orders() == ["order"]


@pytest.mark.parametrize("is_same_server", [False, True])
async def test_recovery_in_the_wrong_database_keeps_the_decision(
    stores: Stores, db: Any, is_same_server: bool, monkeypatch: Any
) -> None:
    monkeypatch.setattr(dbapi, "RETRY_SECONDS", ())
    if is_same_server:
        use_one_server(stores)
    xid = await leave_prepared(stores, db)
    first, last = stores.resources

    report = await db.recover_resources([first, stores.resource(last.name, stores.servers[0])], grace=0)

    assert (report.committed, report.unconfirmed) == ([], [xid])
    assert f"another {'database' if is_same_server else 'server'}" in str(report.errors[last.name])
    assert stores.recover() == RecoveryReport(committed=[xid])
    assert stores.orders() == ["order"]


async def test_commit_that_reconnects_to_another_server_is_incomplete(
    stores: Stores, db: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(dbapi, "RETRY_SECONDS", ())
    wrong, right = map(stores.connector, stores.servers)
    connectors = [right]
    moving = DbApiResource("b", lambda: (connectors.pop() if connectors else wrong)())
    last = FakeResource("last")
    terminate = f"SELECT pg_terminate_backend(pid, 60000) {OTHER_SESSIONS}"
    last.once["after prepare"] = partial(asyncio.to_thread, sql, stores.servers[1], terminate)
    await (tx := db.transaction()).put("order", "")
    for resource in (stores.resources[0], moving):
        await execute(await tx.enlist(resource), INSERT, ["order"])
    await tx.enlist(last)

    with pytest.raises(CommitIncomplete, match="not confirmed by b"):
        await tx.commit()

    assert (await db.recover_resources([*stores.resources, last], grace=0)).is_complete
    assert stores.orders() == ["order"]


async def test_decided_commit_that_was_rolled_back_by_hand_is_reported(stores: Stores, db: Any) -> None:
    xid = await leave_prepared(stores, db)
    await stores.resources[1].rollback(xid)

    report = await db.recover_resources(stores.resources, grace=0)

    assert report.unconfirmed == [xid]
    assert "reports it as aborted" in str(report.errors["b"])


@pytest.mark.parametrize("stores", ["psycopg"], indirect=True)
@pytest.mark.parametrize("function", ["pg_control_system", "txid_current", "txid_status"])
async def test_user_without_privileges_for_receipts_still_commits(stores: Stores, db: Any, function: str) -> None:
    with as_clerk(stores, f"EXECUTE ON FUNCTION {function}"):
        await leave_prepared(stores, db)
        stores.recover()

    assert stores.orders() == ["order"]


@pytest.mark.parametrize("stores", ["psycopg", "psycopg2"], indirect=True)
async def test_user_who_may_not_list_prepared_transactions_still_commits(stores: Stores, db: Any) -> None:
    with as_clerk(stores, "SELECT ON pg_prepared_xacts"):
        await db.transact(partial(fill, stores))

    assert stores.orders() == ["order"]


@pytest.mark.parametrize("statement", ["SET LOCAL ROLE tenant", "SET ROLE tenant"])
@pytest.mark.parametrize("is_refused", [False, True])
async def test_transaction_that_changes_its_role_leaves_nothing_prepared(
    stores: Stores, db: Any, statement: str, is_refused: bool
) -> None:
    last = FakeResource("last")
    if is_refused:
        last.once["after prepare"] = fail

    with as_clerk(stores), pytest.raises(ConnectionError) if is_refused else nullcontext():
        async with db.transaction() as tx:
            await execute(await fill(stores, tx), statement)
            await tx.enlist(last)

    assert stores.orders() == ([] if is_refused else ["order"])


@pytest.mark.parametrize("stores", ["psycopg"], indirect=True)
async def test_deferred_triggers_run_under_the_role_that_the_program_set(stores: Stores, db: Any) -> None:
    with as_clerk(stores):
        connection = await (tx := db.transaction()).enlist(stores.resource("a", stores.servers[1]))
        connection.execute(
            "CREATE FUNCTION tell() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'run by %', current_user; END$$;"
            "CREATE CONSTRAINT TRIGGER tell AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW "
            "EXECUTE FUNCTION tell(); SET LOCAL ROLE tenant; INSERT INTO orders VALUES ('order')"
        )

        with pytest.raises(psycopg.Error, match="run by tenant"):
            await tx.commit()


@pytest.mark.parametrize("stores", ["pg8000"], indirect=True)
@pytest.mark.parametrize(("preparing", "recovering"), [("pg8000", "psycopg2"), ("psycopg", "pg8000")])
async def test_one_driver_recovers_the_work_of_another(
    stores: Stores, db: Any, preparing: str, recovering: str
) -> None:
    stores.resources[1] = DbApiResource("b", connector(preparing, stores.servers[1]))
    xid = await leave_prepared(stores, db)
    stores.resources[1] = DbApiResource("b", connector(recovering, stores.servers[1]))

    assert stores.recover() == RecoveryReport(committed=[xid])
    assert stores.orders() == ["order"]


@pytest.mark.parametrize("has_record", [True, False])
async def test_work_that_an_earlier_release_prepared_with_pg8000_is_not_lost(
    stores: Stores, db: Any, has_record: bool
) -> None:
    """That release named the transaction after the global id alone, and removed the commit record prematurely."""
    use_one_server(stores)
    resource, fake = stores.resources[1], FakeResource(stores.resources[1].name)
    fake.once["before commit"] = fail
    with pytest.raises(CommitIncomplete):
        await db.transact(lambda tx: tx.enlist(fake))
    (xid,) = fake.prepared
    sql(stores.servers[1], f"BEGIN; INSERT INTO orders VALUES ('old'); PREPARE TRANSACTION '{xid.rpartition(':')[0]}'")
    if not has_record:
        await db.recover_resources([FakeResource(fake.name)])

    report = await db.recover_resources(stores.resources, grace=0)

    assert report == (RecoveryReport(committed=[xid]) if has_record else RecoveryReport(foreign=[xid]))
    if not has_record:
        await resource.commit(xid)
    assert sql(stores.servers[1], "DELETE FROM orders RETURNING name") == ["old"]
    assert stores.orders() == []


@pytest.mark.parametrize("stores", ["psycopg"], indirect=True)
def test_recovery_finishes_a_transaction_on_a_connection_without_an_encoding(stores: Stores) -> None:
    async def disconnect(xid: str) -> None:
        await resource.release(xid)
        raise ConnectionError

    resource = stores.resource("a", f"{stores.servers[0]} client_encoding=SQL_ASCII")
    resource.commit = disconnect
    with pytest.raises(CommitIncomplete):
        stores.db.transact(lambda tx: tx.enlist(resource).execute(INSERT, ["order"]).rowcount)
    del resource.commit

    assert stores.db.recover_resources([resource], grace=0).is_complete
    assert sql(stores.servers[0], "SELECT name FROM orders") == ["order"]
