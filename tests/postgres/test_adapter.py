"""DbApiResource with the async client: failed statements, lost connections, cancellation and concurrency."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from inspect import isawaitable
from typing import Any

import psycopg
import pytest

import aegis_replication as aegis
from aegis_replication.transaction import PrepareRefused, RecoveryReport, Transaction
from tests.support.fake_resources import FakeResource
from tests.support.postgres import INSERT, Stores, sql

OTHER_SESSIONS = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"


@pytest.fixture
async def db(stores: Stores) -> AsyncIterator[aegis.Client]:
    async with aegis.connect(stores.address, timeout=120) as client:
        yield client


async def execute(connection: Any, *statement: Any) -> None:
    """Run a statement on a blocking or an async connection."""
    if isawaitable(result := connection.execute(*statement)):
        await result


async def fill(stores: Stores, tx: Transaction, name: str = "order") -> Any:
    """Add an order to all stores, and return the connection to the last one."""
    await tx.put(name, "")
    for resource in stores.resources:
        await execute(connection := await tx.enlist(resource), INSERT, [name])
    return connection


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("SELECT 1 / 0", PrepareRefused),
        ("ROLLBACK", PrepareRefused),
        ("SELECT pg_terminate_backend(pg_backend_pid())", PrepareRefused),
        ("INSERT INTO orders VALUES ('order')", psycopg.errors.UniqueViolation),  # deferred until the prepare
    ],
)
async def test_an_unnoticed_failure_aborts_everything(stores: Stores, db: Any, statement: str, error: Any) -> None:
    connection = await fill(stores, tx := db.transaction())
    with suppress(psycopg.Error):
        await execute(connection, statement)

    with pytest.raises(error):
        await tx.commit()

    assert stores.orders() == []
    assert connection.closed


async def test_a_commit_survives_the_loss_of_its_prepared_connection(stores: Stores, db: Any) -> None:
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
    while await asyncio.to_thread(sql, dsn, f"SELECT pid {OTHER_SESSIONS}"):
        pass

    stores.recover()

    assert stores.orders() == []


def test_recovery_ignores_other_transaction_managers(stores: Stores) -> None:
    sql(stores.servers[0], "BEGIN; PREPARE TRANSACTION 'other'")

    assert stores.recover() == RecoveryReport()
    assert sql(stores.servers[0], "SELECT gid FROM pg_prepared_xacts") == ["other"]


async def test_concurrent_transactions_and_recoveries_share_the_resources(stores: Stores, db: Any) -> None:
    names = [f"order {each}" for each in range(8)]

    ordering = asyncio.gather(*(db.transact(partial(fill, stores, name=name)) for name in names))
    for _ in range(10):
        await db.recover_resources(stores.resources, grace=0)
    connections = await ordering

    assert stores.orders() == names
    assert all(connection.closed for connection in connections)
