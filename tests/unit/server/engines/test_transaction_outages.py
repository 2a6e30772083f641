"""An engine's transactions while shards are held, halted, without a majority, or changing their leaders."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import aegis_replication as aegis
from aegis_replication._client.transactions.commits import Commits
from aegis_replication._core.assembly import resolver
from aegis_replication._core.transactions import lock_waits
from aegis_replication._core.transactions.commands import Prepare, Resolve
from tests.support.engine_steps import TriedSqlite, TriedTally, decided_by, part, send, shards_of
from tests.support.storage_engines import Add, Controls, Count
from tests.support.tally_clusters import add, cluster_of, until

pytestmark = pytest.mark.usefixtures("small_segments")

SHARDS = LOW, MIDDLE, HIGH = 2, 3, 4
HOLDER = decided_by(HIGH)


@pytest.fixture(autouse=True)
def holds_without_deadlines(monkeypatch):
    monkeypatch.setattr(resolver, "_overdue", lambda *_: ())
    monkeypatch.setattr(lock_waits, "STUCK_MS", 1e9)


@asynccontextmanager
async def running(size, engine=TriedTally, **options):
    async with cluster_of(engine, controls := Controls(), size, shards=3, **options) as cluster:
        await shards_of(db := cluster.client())
        yield cluster, db, controls


async def add_to(db, *shards, timeout=30):
    tx = await aegis.TransactionCoordinator(db, timeout=timeout).begin()
    for shard in shards:
        await tx.execute_on_shard(shard, Add())
    return await tx.commit()


def replicas(cluster, shard):
    return [node.replica(shard) for node in cluster.nodes.values()]


def waiter_count(cluster, shard):
    return sum(len(each.commands.waits.waiters) for each in replicas(cluster, shard))


async def leader_of(cluster, shard):
    await until(lambda: any(each.raft.is_leader for each in replicas(cluster, shard)))
    return next(each.node for each in replicas(cluster, shard) if each.raft.is_leader)


@pytest.mark.parametrize("is_retry", [False, True])
async def test_transaction_that_finds_a_shard_held_holds_no_other(is_retry, monkeypatch):
    async def hold(*_, attempt=Commits._attempt):
        monkeypatch.setattr(Commits, "_attempt", attempt)
        await send(db, MIDDLE, Prepare(HOLDER, part()))

    async with running(1) as (cluster, db, _):
        if is_retry:
            monkeypatch.setattr(Commits, "_attempt", hold)
        else:
            await hold()
        waiting = asyncio.create_task(add_to(db, LOW, MIDDLE))
        await until(lambda: waiter_count(cluster, MIDDLE))

        assert await db.call(Add(), shard=LOW) == 1
        await send(db, MIDDLE, Resolve(((HOLDER, False),)))
        assert await waiting == [2, 1]


async def test_transactions_that_wait_for_a_shard_do_not_block_those_on_other_shards(monkeypatch):
    monkeypatch.setattr("aegis_replication._client.transactions.commits.COMMITS_MAX", 1)
    async with running(1) as (cluster, db, _):
        await send(db, MIDDLE, Prepare(HOLDER, part()))
        waiting = asyncio.create_task(add_to(db, LOW, MIDDLE))
        await until(lambda: waiter_count(cluster, MIDDLE))

        assert await add_to(db, LOW, HIGH) == [1, 1]
        await send(db, MIDDLE, Resolve(((HOLDER, False),)))
        assert await waiting == [2, 1]


@pytest.mark.parametrize("halted", [LOW, MIDDLE])
async def test_no_shard_is_prepared_while_any_other_is_halted(halted):
    async with running(1) as (cluster, db, controls):
        controls.broken.add("add")
        poison = asyncio.create_task(db.call(Add(), shard=halted))
        await until(lambda: cluster.nodes["n1"].replica(halted).halted)
        poison.cancel()

        with pytest.raises(aegis.Unavailable):
            await add_to(db, *SHARDS, timeout=0.3)
        assert controls.calls["add"] == 1


@pytest.mark.long
@pytest.mark.parametrize("read_leases", [False, True])
async def test_reads_on_any_replica_and_commands_wait_through_a_change_of_the_leader(read_leases):
    async with running(3, TriedSqlite) as (cluster, db, _):
        await db.set_lease(read_leases)
        await send(db, LOW, Prepare(HOLDER, part()))
        reads = asyncio.gather(*[db.query(Count(), shard=LOW, replica=each) for each in ["leader", "any"] * 6])
        command = asyncio.create_task(db.call(Add(), shard=LOW))
        await until(lambda: waiter_count(cluster, LOW) >= 13)

        await cluster.kill(await leader_of(cluster, LOW))
        await until(lambda: waiter_count(cluster, LOW) >= 13)
        await send(db, LOW, Resolve(((HOLDER, True),)))

        assert min(await reads) >= 1
        assert await command == 2


@pytest.mark.long
async def test_no_shard_is_prepared_while_the_deciding_one_has_no_majority(tmp_path):
    shards = aegis.Sharding(shard_count=2, replication_factor=1)
    async with cluster_of(TriedTally, controls := Controls(), shards=shards, directory=tmp_path) as cluster:
        await add(db := cluster.client(), 1, shard=MIDDLE)
        await cluster.stop("n2")

        with pytest.raises(aegis.Unavailable):
            await add_to(db, LOW, MIDDLE, timeout=0.3)
        assert controls.calls["add"] == 1
        await cluster.start("n2")
        assert await add_to(db, LOW, MIDDLE) == [1, 2]


@pytest.mark.long
async def test_one_halted_replica_of_the_deciding_shard_stops_no_transaction():
    async with running(3, max_unapplied_bytes=65536) as (cluster, db, controls):
        await db.query(Count(), shard=LOW)
        controls.broken.add((node := await leader_of(cluster, LOW), "add"))
        await add(db, 8, 30_000, shard=HIGH)
        halted = cluster.nodes[node].replica(HIGH)
        await until(lambda: halted.halted and halted.raft.leader is None)  # its backlog is full, so it hears no leader
        controls.broken.clear()

        assert not cluster.nodes[node].replica(LOW).commands.waits.explain_outage(HIGH)
        assert await add_to(db, LOW, HIGH) == [1, 9]
