"""Tests of client transactions: reads, conflicts, retries and misuse."""

import ast
import asyncio
import itertools
import re
from contextvars import Context
from pathlib import Path
from random import Random
from types import FunctionType
from typing import Any
from unittest.mock import AsyncMock

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.sharding.keyspace import ClusterKeyspace
from aegis_replication._client.transactions.attempt import Attempt
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication._server.local import LocalCluster
from aegis_replication.errors import (
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    LimitExceeded,
    NotAnInteger,
    NotEverywhere,
    OutcomeUnknown,
    TransactionEnded,
)
from aegis_replication.simulation.mutants.mutant import around
from tests.support import variants
from tests.support.fake_nodes import FakeCluster
from tests.support.fake_resources import FakeResource
from tests.support.virtual_time import run


@pytest.mark.long
async def test_transaction_reads_its_own_writes(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")

    async with db.transaction() as tx:
        await tx.put("a", "2")
        await tx.delete("b")
        await tx.put("c", "3")
        seen = [item and item.value for item in await tx.get_many(["a", "b", "c", "d"])]

    assert seen == [b"2", None, b"3", None]
    assert [item and item.value for item in await db.get_many(["a", "b", "c"])] == [b"2", None, b"3"]


@pytest.mark.long
async def test_commit_keeps_the_version_of_a_key_that_was_only_read(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    version = await db.put("a", "1")

    async with db.transaction() as tx:
        await tx.get("a")
        await tx.put("b", "2")

    found = await db.get("a")
    assert found is not None
    assert found.version == version


@pytest.mark.long
async def test_changed_key_is_a_conflict_and_nothing_is_written(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")
    tx = db.transaction()
    await tx.get("a")
    await tx.put("b", "2")
    await db.put("a", "1")  # the same value, and yet another write

    with pytest.raises(Conflict) as caught:
        await tx.commit()

    assert caught.value.key == b"a"
    assert tx.state is TransactionState.ABORTED
    assert await db.get("b") is None


@pytest.mark.long
async def test_concurrent_insert_of_a_key_read_as_absent_is_a_conflict(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    tx = db.transaction()
    await tx.get("a")
    await tx.put("b", "2")
    await db.put("a", "1")

    with pytest.raises(Conflict, match="b'a'"):
        await tx.commit()


@pytest.mark.long
async def test_read_only_transaction_is_validated_at_commit(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")
    tx = db.transaction()
    await tx.get("a")
    await db.put("a", "2")
    await tx.get("b")

    with pytest.raises(Conflict):
        await tx.commit()


@pytest.mark.long
async def test_reads_are_repeatable(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")
    tx = db.transaction()
    first = await tx.get("a")
    await db.put("a", "2")

    assert await tx.get("a") == first


@pytest.mark.long
async def test_block_that_raises_writes_nothing(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    async def fail(tx: Transaction) -> None:
        async with tx:
            await tx.put("a", "1")
            raise ZeroDivisionError

    tx = db.transaction()
    with pytest.raises(ZeroDivisionError):
        await fail(tx)

    assert await db.get("a") is None
    assert tx.state is TransactionState.ABORTED


@variants.quick("expectation1-False")
@pytest.mark.parametrize(
    ("expectation", "is_done"),
    [
        ({"expect": "1"}, True),
        ({"expect": "2"}, False),
        ({"expect_version": 0}, False),
        ({"expect_version": 1}, True),
        ({"expect": "1", "expect_version": 7}, False),
    ],
)
async def test_cas_returns_its_result_without_aborting_the_transaction(
    expectation: dict[str, Any], is_done: bool
) -> None:
    async with LocalCluster(1) as cluster:
        db = cluster.client()
        await db.put("a", "1")

        async with db.transaction() as tx:
            found = await tx.cas("a", "new", **expectation)
            await tx.put("b", "done")

        assert found is is_done
        assert [item and item.value for item in await db.get_many(["a", "b"])] == [b"new" if is_done else b"1", b"done"]


async def test_cas_with_version_0_sees_the_transactions_own_writes(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    async with db.transaction() as tx:
        await tx.put("a", "1")
        assert not await tx.cas("a", "2", expect_version=0)
        await tx.delete("a")
        assert await tx.cas("a", "3", expect_version=0)

    found = await db.get("a")
    assert found is not None
    assert found.value == b"3"


async def test_increments_add_up(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("text", "x")

    async with db.transaction() as tx:
        assert await tx.increment("n") == 1
        assert await tx.increment("n", -3) == -2
        with pytest.raises(NotAnInteger, match="'text' holds b'x'"):
            await tx.increment("text")

    assert await db.increment("n") == -1


async def test_concurrent_transactions_lose_no_increment(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    async def add(tx: Transaction) -> int:
        return await tx.increment("n")

    sums = await asyncio.gather(*(db.transact(add) for _ in range(20)))

    assert sorted(sums) == list(range(1, 21))


@pytest.mark.long
async def test_transact_retries_an_exception_caused_by_stale_reads(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")
    await db.put("b", "1")
    runs = 0

    async def compare(tx: Transaction) -> str:
        nonlocal runs
        runs += 1
        a = await tx.get("a")
        if runs == 1:  # somebody else changes both, between the two reads
            await aegis_cluster.client().batch().put("a", "2").put("b", "2").commit()
        b = await tx.get("b")
        assert a is not None
        assert b is not None
        if a.value != b.value:
            raise RuntimeError("a and b differ")
        return "equal"

    assert await db.transact(compare) == "equal"
    assert runs == 2


@pytest.mark.long
@pytest.mark.parametrize("is_typed", [False, True])
async def test_transact_retries_if_a_stale_read_led_to_a_value_of_another_type(
    aegis_cluster: LocalCluster, is_typed: bool
) -> None:
    db, other = aegis_cluster.client(), aegis_cluster.client()

    async def work(tx: Transaction) -> object:
        if await tx.get("migrated"):
            return "migrated"
        await other.batch().put("migrated", "").put("n/1", "one").commit()
        return await (db.collection("n/", int).within(tx).get("1") if is_typed else tx.increment("n/1"))

    assert await db.transact(work) == "migrated"


async def test_transact_propagates_an_exception_if_reads_are_current(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    runs = 0

    async def fail(tx: Transaction) -> None:
        nonlocal runs
        runs += 1
        await tx.get_many(["a", "b"])
        raise RuntimeError("no")

    with pytest.raises(RuntimeError, match="no"):
        await db.transact(fail)

    assert runs == 1


def test_transact_retries_only_after_a_definite_conflict() -> None:
    async def main() -> None:
        cluster = FakeCluster("a")
        db = cluster.client(timeout=5.0)
        runs = 0

        def lose_answers_of_commits(connection: Any, request: wire.Request, answer: Any) -> Any:
            return None if request.kind == wire.COMMAND and b"counter" in request.body else answer

        cluster.after = lose_answers_of_commits

        async def count(tx: Transaction) -> int:
            nonlocal runs
            runs += 1
            return await tx.increment("counter")

        with pytest.raises(OutcomeUnknown):
            await db.transact(count)
        cluster.after = lambda connection, request, answer: answer
        found = await db.get("counter")

        assert runs == 1
        assert found is not None
        assert found.value == b"1"
        await db.close()

    run(main())


async def test_transaction_is_not_retried_after_an_unknown_outcome() -> None:
    async def lose_answer(*arguments: Any, **options: Any) -> Any:
        raise OutcomeUnknown("the commit", "its session has expired")

    tx = Transaction(lose_answer, lose_answer, timeout=None, random=Random(1))
    await tx.put("a", "1")
    with pytest.raises(OutcomeUnknown) as caught:
        await tx.commit()

    with pytest.raises(OutcomeUnknown):
        await tx.restart_after(caught.value)

    assert tx.state is TransactionState.UNKNOWN


@pytest.mark.long
async def test_transact_never_retries_after_a_commit(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    async def count(tx: Transaction) -> None:
        await tx.increment("n")
        await tx.commit()
        raise Conflict(b"of another transaction")

    with pytest.raises(Conflict, match="another transaction"):
        await db.transact(count)

    assert await db.increment("n", 0) == 1


def test_error_messages_name_the_transaction_instead_of_its_requests() -> None:
    async def main() -> None:
        cluster = FakeCluster("a")
        db = cluster.client(timeout=1.0)
        await db.put("open", "a session")
        for node in cluster.nodes.values():
            node.is_deaf = True
        reading, writing, large = db.transaction(), db.transaction(), db.transaction()
        await writing.put("a", "1")

        with pytest.raises(DeadlineExceeded, match=r"^a read of the transaction: "):
            await reading.get_many(["a", "b"])
        with pytest.raises(OutcomeUnknown, match=r"^the outcome of the transaction's commit is unknown"):
            await writing.commit()
        with pytest.raises(LimitExceeded, match=r"^a read of the transaction has 3,0"):
            await large.get_many([f"{number:01000}" for number in range(3_000)])
        await db.close()

    run(main())


def test_commit_that_raises_not_everywhere_leaves_the_transaction_committed() -> None:
    async def main() -> None:
        cluster = FakeCluster("a")
        cluster.consistency_level = "all"
        cluster.before = lambda connection, request: None if request.kind == wire.ADMIN else ...
        db = cluster.client()
        await db.status()  # says the level
        tx = db.transaction(timeout=1.0)
        await tx.put("a", "1")

        with pytest.raises(NotEverywhere, match=r"^the transaction's commit: committed by a majority"):
            await tx.commit()

        assert tx.state is TransactionState.COMMITTED
        await db.close()

    run(main())


def test_transact_raises_conflict_when_retries_reach_the_timeout() -> None:
    async def main() -> None:
        cluster = FakeCluster("a")
        db, other = cluster.client(), cluster.client()
        runs = 0

        async def always_late(tx: Transaction) -> None:
            nonlocal runs
            runs += 1
            await tx.increment("n")
            await other.put("n", "0")

        with pytest.raises(Conflict):
            await db.transact(always_late, timeout=3.0)

        assert runs > 10
        await db.close()
        await other.close()

    run(main())


def test_timeout_of_a_retry_names_the_conflict_before_it() -> None:
    async def work(tx: Transaction) -> None:
        if conflicts:
            raise conflicts.pop()
        await tx.put("k", "v")
        await asyncio.sleep(2)

    conflicts = [Conflict(b"stock")]

    with pytest.raises(DeadlineExceeded, match="attempt 2, after a conflict on key b'stock'"):
        run(FakeCluster().client().transact(work, timeout=1))


def test_transact_pauses_if_conflicts_continue_despite_reservations(monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(tx: Transaction) -> None:
        assert next(attempts) < 40
        await tx.get("a")
        raise Conflict(b"of another transaction")

    attempts = itertools.count()
    monkeypatch.setattr(ClusterKeyspace, "reserve", AsyncMock(return_value=True))

    with pytest.raises(Conflict, match="another transaction"):
        run(FakeCluster().client().transact(work, timeout=1))


def test_retries_reserve_the_keys_of_earlier_attempts_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def reserve(keyspace: Any, ticket: Any, keys: Any, *_: Any) -> bool:
        reserved.append(b"".join(keys.read))
        return False

    async def work(tx: Transaction) -> None:
        if key := next(unread, None):
            await tx.get(key)
            raise Conflict(key)

    unread, reserved = iter([b"a", b"b", b"c"]), list[bytes]()
    monkeypatch.setattr(ClusterKeyspace, "reserve", reserve)
    monkeypatch.setattr("aegis_replication._client.transactions.attempt.OPERATIONS_PER_BATCH_MAX", 2)

    run(FakeCluster().client().transact(work))

    assert reserved == [b"a", b"ab", b"c"]


@pytest.mark.long
async def test_function_may_write_through_a_client_on_another_event_loop(aegis_cluster: LocalCluster) -> None:
    async def write_elsewhere() -> int:
        async with FakeCluster().client() as other:
            return await other.increment("k")

    async def work(tx: Transaction) -> int:
        await tx.get("k")
        return await asyncio.to_thread(run, write_elsewhere())

    await (db := aegis_cluster.client()).get("k")  # a client's first read is always confirmed

    assert await db.transact(work) == 1


@pytest.mark.parametrize("call", [Transaction.count, Transaction.list, lambda tx: tx.enlist(FakeResource("a"))])
async def test_transaction_without_a_client_has_no_ranges_or_resources(call: Any) -> None:
    tx = Transaction(AsyncMock(), AsyncMock(), timeout=None, random=Random(1))

    with pytest.raises(InvalidArgument, match="this transaction has no client"):
        await call(tx)


def test_transaction_that_has_timed_out_sends_no_commit() -> None:
    async def main() -> None:
        async with FakeCluster("a").client() as db:
            tx = db.transaction(timeout=1.0)
            await tx.increment("n")
            await asyncio.sleep(2.0)

            with pytest.raises(DeadlineExceeded, match="nothing was written"):
                await tx.commit()

            assert tx.state is TransactionState.ABORTED
            assert await db.get("n") is None

    run(main())


@pytest.mark.long
async def test_invalid_transaction_calls_are_rejected_before_sending(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    tx = db.transaction()
    await tx.put("a", "1")
    await tx.commit()

    with pytest.raises(TransactionEnded, match="committed"):
        await tx.commit()
    with pytest.raises(TransactionEnded, match="begin another one"):
        await tx.put("a", "2")
    with pytest.raises(TransactionEnded):
        await tx.get("a")
    with pytest.raises(LimitExceeded, match="10,001 keys read and written"):
        await db.transaction().get_many([str(number) for number in range(10_001)])
    large = db.transaction()
    for number in range(3):
        await large.put(str(number), b"v" * 2**20)
    with pytest.raises(LimitExceeded, match="the transaction's commit has 3,145,"):
        await large.commit()
    with pytest.raises(InvalidArgument, match="wrap it in a list"):
        await db.transaction().get_many("abc")
    with pytest.raises(InvalidArgument, match="nothing to compare with"):
        await db.transaction().cas("a", "2")


def test_blocking_api_supports_transactions() -> None:
    with sync.open() as db:
        with db.transaction() as tx:
            tx.put("a", "1")
            assert tx.increment("a") == 2

        assert db.transact(lambda tx: tx.increment("a", 5)) == 7
        assert tx.state is TransactionState.COMMITTED


async def test_transact_refuses_a_function_that_is_not_async_and_writes_nothing(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    def reserve(tx: Transaction) -> None:
        """A plain function can't await its calls, so it does nothing."""

    with pytest.raises(InvalidArgument, match=r"transact: reserve returned None.*async def"):
        await db.transact(reserve)  # type: ignore[arg-type]  # that is the mistake
    total = await db.transact(lambda tx: tx.increment("n"))

    assert total == 1, "a plain function that returns an awaitable is fine"


@pytest.mark.filterwarnings("error")
def test_blocking_transact_rejects_an_async_function() -> None:
    async def reserve(tx: Any) -> None:
        await tx.increment("seats", -1)

    with sync.open() as db:
        with pytest.raises(InvalidArgument, match=r"transact: reserve is an async function.*write it with def"):
            db.transact(reserve)

        assert db.get("seats") is None


LAZY = {
    "generator": lambda tx: (tx.increment(key) for key in "ab"),
    "map": lambda tx: map(tx.increment, "ab"),
    "filter": lambda tx: filter(tx.increment, "ab"),
    "starmap": lambda tx: itertools.starmap(tx.put, ["a1"]),
    "zip of a map": lambda tx: zip("ab", map(tx.increment, "ab"), strict=True),
    "nested": lambda tx: (1, {"sums": [map(tx.increment, "ab")]}),
    "coroutines": lambda tx: [asyncio.sleep(0), asyncio.sleep(0)],
    "async generator": lambda tx: (await tx.increment(key) for key in "ab"),
}


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_transact_refuses_lazy_results_before_the_commit(shards: int | None) -> None:
    async def work(tx: Transaction) -> Any:
        await tx.put("first", "1")
        return lazy(tx)

    async with LocalCluster(1, shards=shards) as cluster:
        db = cluster.client()
        for lazy in [*LAZY.values(), lambda tx: tx.put("a", "1"), lambda tx: asyncio.Future()]:  # noqa: B007
            with pytest.raises(InvalidArgument, match="work returned a lazy result"):
                await db.transact(work)

        assert await db.count() == 0


@variants.quick("zip of a map")
@pytest.mark.parametrize("kind", LAZY)
def test_blocking_transact_refuses_lazy_results_before_the_commit(kind: str) -> None:
    def work(tx: sync.Transaction) -> Any:
        tx.put("first", "1")
        return LAZY[kind](tx)

    with sync.open() as db:
        with pytest.raises(InvalidArgument, match="work returned a lazy result"):
            db.transact(work)

        assert db.count() == 0


def test_transact_accepts_lazy_results_with_no_pending_operations() -> None:
    cycle: list[Any] = []
    cycle.append(cycle)

    with sync.open() as db:
        assert dict(db.transact(lambda tx: zip("a", [tx.increment("a")], strict=True))) == {"a": 1}
        assert db.transact(lambda tx: cycle) is cycle
        assert list(db.transact(lambda tx: tx.commit() or map(str, [1]))) == ["1"]


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_failed_attempt_cannot_write_into_the_next(shards: int | None) -> None:
    attempts: list[Transaction] = []

    async def work(tx: Transaction) -> None:
        attempts.append(tx)
        await tx.increment("stock", -1)
        if len(attempts) == 1:
            await cluster.client().put("stock", "10")
        else:
            with pytest.raises(TransactionEnded):
                await attempts[0].increment("stock", -1)
            await attempts[0].rollback()

    async with LocalCluster(1, shards=shards) as cluster:
        db = cluster.client()
        await db.transact(work)

        assert await db.increment("stock", 0) == 9
        assert [tx.state for tx in attempts] == ["aborted", "committed"]


def test_failed_blocking_attempt_cannot_write_into_the_next() -> None:
    attempts: list[sync.Transaction] = []

    def work(tx: sync.Transaction) -> None:
        attempts.append(tx)
        tx.increment("stock", -1)
        if len(attempts) == 1:
            Context().run(db.put, "stock", "10")  # as another program would
        else:
            with pytest.raises(TransactionEnded):
                attempts[0].increment("stock", -1)

    with sync.open() as db:
        db.transact(work)

        assert db.increment("stock", 0) == 9


async def test_call_that_began_before_restart_after_does_not_join_the_new_attempt() -> None:
    answer: asyncio.Future[Any] = asyncio.Future()
    tx = Transaction(lambda *_, name: answer, None, timeout=None, random=Random(1))
    straggler = asyncio.create_task(tx.increment("stock", -1))
    await asyncio.sleep(0)

    await tx.rollback()
    await tx.restart_after(Conflict(b"stock"))
    answer.set_result([None])

    with pytest.raises(TransactionEnded):
        await straggler


@pytest.mark.parametrize("example", [0, 1])
async def test_manual_examples_never_sell_more_than_the_stock(example: int) -> None:
    page = (Path(__file__).parents[4] / "docs/how-to/transactions.md").read_text(encoding="utf-8")
    source = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[example]
    sold_out = re.sub(r'"\d+"\)', '"0")', source).replace("Cluster(3)", "Cluster(1)").replace("range(20)", "range(1)")
    code = compile(sold_out, "transactions.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

    with pytest.raises(LookupError, match="sold out"):
        await FunctionType(code, {"asyncio": asyncio, "aegis": aegis})()


# --- mutants of the client, which the simulator doesn't run ---------------------------------------------------------


def test_mutant_that_treats_unknown_outcome_as_conflict_is_detected() -> None:
    async def mistake(carry_out: Any, tx: Attempt, decision: None = None) -> None:
        try:
            await carry_out(tx)
        except OutcomeUnknown:
            raise Conflict(b"unknown") from None

    with around(Attempt, "_submit", mistake).applied(), pytest.raises(Conflict, match="unknown"):
        test_transact_retries_only_after_a_definite_conflict()


@pytest.mark.long
async def test_mutant_that_skips_checks_of_absent_keys_is_detected(aegis_cluster: LocalCluster) -> None:
    async def mistake(carry_out: Any, tx: Attempt, decision: None = None) -> None:
        tx.read = {key: item for key, item in tx.read.items() if item is not None}
        await carry_out(tx)

    with around(Attempt, "_submit", mistake).applied(), pytest.raises(pytest.fail.Exception, match="NOT RAISE"):
        await test_concurrent_insert_of_a_key_read_as_absent_is_a_conflict(aegis_cluster)


async def test_a_block_whose_only_call_is_a_refused_cas_does_not_conflict() -> None:
    async with aegis.open() as db:
        await db.put("key", "0")

        async with db.transaction() as tx:
            assert not await tx.cas("key", "1", expect_version=0)
            await db.increment("key")

        assert await db.increment("key") == 2
