"""Tests of transactions combined with locks, leases and resources, and of writes that fail inside a transaction."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Client, LocalCluster
from aegis_replication._client.queues.claim import JobCommit
from aegis_replication._client.transactions import attempt
from aegis_replication.transaction import CommitIncomplete, TransactionState
from tests.support.fake_resources import FakeResource
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

BLOCKS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda db: db.lock("a"),
    "semaphore": lambda db: db.semaphore("b", 2),
    "election": lambda db: db.election("c").campaign("host"),
    "lease": lambda db: db.lease(),
    "snapshot": lambda db: db.snapshot(),
    "watch": lambda db: db.watch(prefix="k"),
    "mirror": lambda db: db.mirror("k"),
    "collection's watch": lambda db: db.collection("n/", int).watch(),
    "collection's mirror": lambda db: db.collection("n/", int).mirror(),
}


@dataclass
class User:
    email: str
    city: str


def on_one_node(test: Callable[[Client], Awaitable[None]]) -> Callable[[], None]:
    """Run an async test in virtual time, with a client as its argument."""

    async def main() -> None:
        async with LocalCluster(1, seed=1) as cluster:
            await test(cluster.client())

    def run_story() -> None:  # pytest can't mark a lambda
        run(main())

    return run_story


async def raise_cancelled_error() -> None:
    raise asyncio.CancelledError


@pytest.mark.long
@on_one_node
async def test_exception_in_an_inner_block_rolls_the_transaction_back(db: Client) -> None:
    for name, block in BLOCKS.items():
        for error in (LookupError(), TimeoutError(), asyncio.CancelledError(), aegis.LeaseLost("another")):
            with pytest.raises(type(error)) as caught:  # noqa: PT012
                async with db.transaction() as tx, block(db):
                    await tx.put("k", "half")
                    raise error

            assert caught.value is error, name
            assert await db.get("k") is None, name


@on_one_node
async def test_lost_lock_rolls_the_enclosing_transaction_back(db: Client) -> None:
    with pytest.raises(aegis.LeaseLost):  # noqa: PT012
        async with db.transaction() as tx, db.lock("a", ttl=1) as held:
            await tx.put("k", "half")
            with suppress(asyncio.CancelledError):
                await db.delete(held.key)
                await held.lost.wait()

    assert await db.get("k") is None


@on_one_node
async def test_fenced_commit_after_the_release_advises_to_commit_inside_the_block(db: Client) -> None:
    with pytest.raises(aegis.LeaseLost, match="commit before its block ends"):
        async with db.transaction() as tx, db.lock("a") as held:
            await tx.fence(held).put("k", "late")
    assert await db.get("k") is None

    async with db.lock("a") as held, db.transaction() as tx:
        await tx.fence(held).put("k", "in time")
    assert (await db.get("k")).value == b"in time"


@on_one_node
async def test_leased_write_fails_if_the_lease_ends_before_the_commit(db: Client) -> None:
    with pytest.raises(aegis.LeaseLost, match="block has ended"):  # noqa: PT012
        async with db.transaction() as tx, db.lease() as lease:
            await tx.put("k", "permanent")
            await tx.put("l", "leased", lease=lease)

    assert await db.get_many(["k", "l"]) == [None, None]


@pytest.mark.long
@on_one_node
async def test_write_that_exceeds_the_limit_buffers_nothing(db: Client) -> None:
    users = db.collection("users/", User, indexes=[aegis.Index("email", unique=True), aegis.Index("city")])
    for name in ("ada", "bob"):
        await users.put(name, User(name, "York"))
    queue = db.queue("mail", str)
    await queue.put("first")
    job = await queue.get()
    writes: dict[str, Callable[[Any], Awaitable[Any]]] = {
        "insert": lambda tx: users.within(tx).put("cy", User("cy", "Hull")),
        "update": lambda tx: users.within(tx).put("ada", User("new", "Hull"), ttl=60),
        "take": lambda tx: users.within(tx).take("ada"),
        "delete_range": lambda tx: users.within(tx).delete_range(all_keys=True),
        "put of a job": lambda tx: queue.within(tx).put("second", id="2"),
        "retry of a job": lambda tx: queue.within(tx).retry(job),
    }

    for name, write in writes.items():
        outcomes = set()
        for limit in range(16):
            tx = db.transaction()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(attempt, "OPERATIONS_PER_BATCH_MAX", limit)
                try:
                    await write(tx)
                    outcomes.add("buffered")
                except aegis.LimitExceeded:
                    outcomes.add("refused")
                    assert (tx._attempt.written, JobCommit in tx._attempt._hooks) == ({}, False), (name, limit)
            await tx.rollback()
        assert outcomes == {"buffered", "refused"}, name


@on_one_node
async def test_stray_cancellation_in_a_resource_aborts_the_transaction(db: Client) -> None:
    for method in ("begin", "prepare"):
        resource = FakeResource("a")
        resource.once[f"before {method}"] = raise_cancelled_error

        with pytest.raises(aegis.AegisError, match=rf"{method}\(\) of resource a raised CancelledError"):  # noqa: PT012
            async with db.transaction() as tx:
                await tx.put("k", "1")
                await tx.enlist(resource)

        assert tx.state is TransactionState.ABORTED
        assert await db.get("k") is None


@on_one_node
async def test_stray_cancellation_in_a_resource_does_not_hide_the_commit(db: Client) -> None:
    resource = FakeResource("a")
    resource.once["before commit"] = raise_cancelled_error
    with pytest.raises(CommitIncomplete):
        async with db.transaction() as tx:
            (await tx.enlist(resource)).append("row")
    assert tx.state is TransactionState.COMMITTED

    resource.once["before recover"] = raise_cancelled_error
    assert [*(await db.recover_resources([resource], grace=0)).errors] == ["a"]
    await db.recover_resources([resource], grace=0)
    assert resource.rows == ["row"]


@on_one_node
async def test_stray_cancellation_in_a_rollback_keeps_the_exception_of_the_block(db: Client) -> None:
    resource = FakeResource("a")
    resource.once["before rollback"] = raise_cancelled_error

    with pytest.raises(LookupError):  # noqa: PT012
        async with db.transaction() as tx:
            await tx.enlist(resource)
            raise LookupError


@pytest.mark.long
@on_one_node
async def test_failed_job_rolls_back_an_attempt_that_was_restarted_within_its_block(db: Client) -> None:
    queue = db.queue("mail", str)
    await queue.put("first")

    async with db.transaction() as tx:
        await tx.rollback()
        await tx.restart_after(aegis.Conflict(b"k"))
        async with await queue.get():
            await tx.put("half", "done")
            raise ValueError

    assert await db.get("half") is None
