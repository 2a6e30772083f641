"""Tests of TransactionCoordinator with the commands of a storage engine."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from decimal import Decimal

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.rpc.router import Router
from aegis_replication._core.transactions.commands import Commit, Decide, transaction_id
from aegis_replication.state_machine.commands import SESSION_BYTES, Batch
from aegis_replication.storage_engine import Command, handles
from aegis_replication.transaction import TransactionState, Write
from tests.support.storage_engines import Add, Controls, Count, Tally

pytestmark = pytest.mark.usefixtures("small_segments")

layouts = pytest.mark.parametrize("shards", [None, 2])


class Deposit(Command[Decimal], tag=3):
    amount: int


class Mistyped(Command[list[str]], tag=3):
    amount: int


class Account(Tally):
    @handles(Deposit)
    def deposit(self, command):
        self.enter("deposit")
        if self.total + command.amount < 0:
            raise aegis.CommandFailed("Overdraft", f"only {self.total}")
        self.total += command.amount
        return Decimal(self.total)

    @contextmanager
    def trial(self):
        before = self.total
        yield
        self.total = before


@asynccontextmanager
async def running(shards=2, engine=Account):
    async with aegis.LocalCluster(1, state_machine=engine, shards=shards, timeout=60) as cluster:
        db = cluster.client()
        yield cluster, db, sorted(each.id for each in await db.shard_map()) if shards else [1, 1]


async def begin(db, shards, *commands, timeout=60):
    tx = await aegis.TransactionCoordinator(db, timeout=timeout).begin()
    for each in zip(shards, commands):
        assert await tx.execute_on_shard(*each) is None
    return tx


async def commit(*arguments, **options):
    return await (await begin(*arguments, **options)).commit()


async def total(db):
    shards = [each.id for each in await db.shard_map() or ()] or [None]
    return sum([await db.query(Count(), shard=each) for each in shards])


async def test_commit_returns_typed_results_in_the_order_of_the_commands():
    async with running(3) as (_, db, (a, b, c)):
        tx = await begin(db, [c, a, c, b], Deposit(5), Deposit(7), Add(), Deposit(2))

        assert repr(await tx.commit()) == "[Decimal('5'), Decimal('7'), 6, Decimal('2')]"
        assert tx.state is TransactionState.COMMITTED
        for late in tx.commit(), tx.execute_on_shard(a, Add()):
            with pytest.raises(aegis.TransactionEnded):
                await late
        assert await commit(db, [b, b], Add(), Add()) == [3, 4]


@layouts
async def test_refusal_or_rollback_changes_no_shard(shards):
    async with running(shards) as (_, db, ids):
        for order in ids, ids[::-1]:
            tx = await begin(db, order, Deposit(1), Deposit(-5))
            with pytest.raises(aegis.CommandFailed, match=r"^Overdraft: only"):
                await tx.commit()
            assert tx.state is TransactionState.ABORTED
        await (await begin(db, ids, Add(), Add())).rollback()

        assert await total(db) == 0


async def test_unreadable_result_leaves_the_transaction_committed():
    async with running() as (_, db, ids):
        tx = await begin(db, ids, Add(), Mistyped(1))

        with pytest.raises(aegis.UnreadableResult, match="was applied"):
            await tx.commit()
        assert (tx.state, await total(db)) == (TransactionState.COMMITTED, 2)


@layouts
async def test_unknown_shards_queries_and_keys_are_refused(shards):
    async with running(shards) as (_, db, ids):
        tx = await begin(db, ids, Add())
        for shard in 0, 99, True, None, "ada", []:
            with pytest.raises(aegis.InvalidArgument, match=r"Add: shard .* doesn't exist"):
                await tx.execute_on_shard(shard, Add())
        with pytest.raises(aegis.InvalidArgument, match="an engine's Command"):
            await tx.execute_on_shard(ids[0], Count())
        await tx.execute_on_shard(await db.shard_of("a"), Write("a", "b"))
        with pytest.raises(aegis.InvalidArgument, match="not both"):
            await tx.commit()

        assert await total(db) == 0


@layouts
@pytest.mark.parametrize(("engine", "why"), [(Tally, "trial"), (None, "replicates keys and values")])
async def test_cluster_that_cannot_take_the_commands_says_why(shards, engine, why):
    async with running(shards, engine) as (_, db, ids):
        with pytest.raises(aegis.InvalidCommand, match=why):
            await commit(db, ids, Add(), Add())


@layouts
@pytest.mark.parametrize(("lost", "amount"), [("request", 0), ("reply", 0), ("reply", -9)])
async def test_unknown_outcome_settles_to_the_typed_results(shards, lost, amount, monkeypatch):
    send = Router.send

    def lose(router, call):
        if not isinstance(call.request, Commit | Batch):
            return send(router, call)
        monkeypatch.setattr(Router, "send", send)
        if lost == "reply":
            send(router, call)
        return router._exchange.fail(call, aegis.OutcomeUnknown(call.what, "lost"))

    async with running(shards) as (_, db, ids):
        tx = await begin(db, ids, Deposit(1), Deposit(amount))
        monkeypatch.setattr(Router, "send", lose)
        with pytest.raises(aegis.OutcomeUnknown) as caught:
            await tx.commit()

        is_applied = (lost, amount) == ("reply", 0)
        assert tx.state is TransactionState.UNKNOWN
        assert await caught.value.settle() == (is_applied, [1, 0 if shards else 1] if is_applied else None)
        assert await total(db) == is_applied


async def test_user_with_a_prefix_is_told_that_a_commit_needs_the_role_write():
    async with running() as (cluster, db, ids):
        root = cluster.client(token=await db.add_user("root", "admin"))
        shop = cluster.client(token=await root.add_user("shop", "write", prefix="shop/"))

        with pytest.raises(aegis.PermissionDenied, match="write without a prefix"):
            await commit(shop, ids, Add(), Add())
        assert await total(root) == 0


async def test_role_write_commits_but_cannot_decide_the_transactions_of_others():
    async with running() as (cluster, db, ids):
        root = cluster.client(token=await db.add_user("root", "admin"))
        reader, writer = [cluster.client(token=await root.add_user(role, role)) for role in ("read", "write")]

        with pytest.raises(aegis.PermissionDenied, match="write without a prefix"):
            await commit(reader, ids, Add(), Add())
        assert await commit(writer, ids, Add(), Add()) == [1, 1]
        foreign = Decide(((transaction_id(ids[1], bytes(SESSION_BYTES), 1), ids[0]),))
        with pytest.raises(aegis.PermissionDenied, match="other users' transactions"):
            await writer._dispatcher.key_router.groups[ids[1]].write(foreign, None, 60)


async def test_no_shard_is_prepared_while_the_deciding_one_is_halted():
    controls = Controls()
    async with running(engine=aegis.PerReplica(lambda _: Account(controls))) as (_, db, ids):
        await commit(db, ids, Add(), Add())
        assert await total(db) == 2
        controls.broken.add("add")
        poison = asyncio.create_task(db.call(Add(), shard=ids[1]))
        async with asyncio.timeout(60):
            while "add is broken" not in str(await db.status()):
                pass
        poison.cancel()

        with pytest.raises(aegis.Unavailable, match=f"shard {ids[1]}"):
            await commit(db, ids, Deposit(1), Deposit(1), timeout=0.2)
        assert controls.calls["deposit"] == 0


def test_blocking_coordinator_commits_and_rolls_back():
    with sync.open(state_machine=Account, shards=2, timeout=60) as db:
        coordinator = sync.TransactionCoordinator(db)
        for end, results in (coordinator.rollback, None), (coordinator.commit, [3, 3]):
            tx = coordinator.begin()
            for shard in db.shard_map():
                tx.execute_on_shard(shard.id, Deposit(3))
            assert end(tx) == results
    with pytest.raises(aegis.InvalidArgument, match="give a blocking client"):
        sync.TransactionCoordinator("db")
