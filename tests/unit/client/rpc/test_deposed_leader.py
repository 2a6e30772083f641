"""A client leaves a leader that was cut off, although that node still answers whatever needs no majority."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc.leadership import UNPROVEN_SECONDS
from aegis_replication._client.rpc.levels import UNCONFIRMED
from aegis_replication._core.protocol import wire
from aegis_replication.crdt import PNCounter
from aegis_replication.state_machine.commands import Get
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

Work = Callable[[aegis.Client, int], Awaitable[object]]

both_layouts = pytest.mark.parametrize("shards", [None, 3], ids=["one group", "shards"])


def now() -> float:
    return asyncio.get_running_loop().time()


def cut_off_leader_of(cluster: aegis.LocalCluster, db: aegis.Client) -> None:
    """Cut off the node that `db` takes for the leader of the key "k", to which it has written."""
    [old] = {router.leader_address for router in db._exchange.senders if getattr(router, "leader_address", None)}
    cluster.partition([old])


@asynccontextmanager
async def busy(db: aegis.Client, work: Work) -> AsyncIterator[None]:
    """Start `work` every 20 ms during the block, whether or not the earlier ones have ended."""

    async def once(number: int) -> None:
        with suppress(aegis.AegisError):
            await work(db, number)

    async def repeat() -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(1_000):
                tasks.create_task(once(number))
                await asyncio.sleep(0.02)

    load = asyncio.create_task(repeat())
    try:
        yield
    finally:
        load.cancel()
        with suppress(asyncio.CancelledError):
            await load


TRAFFIC: dict[str, Work] = {
    "transactions": lambda db, number: db.transact(lambda tx: tx.increment(f"{{k}}/{number}")),
    "contended transactions": lambda db, number: db.transact(lambda tx: tx.increment("{k}/hot")),
    "transactions across shards": lambda db, number: db.transact(lambda tx: tx.get_many([*"abcdefk"])),
    "unconfirmed reads": lambda db, number: db._dispatcher.read(Get(b"k"), UNCONFIRMED, 1.0),
    "stale reads": lambda db, number: db.get("k", consistency="one"),
    "members": lambda db, number: db.members(),
    "status": lambda db, number: db.status(),
    "objects": lambda db, number: db.crdt("c", PNCounter).increment(),
}


@pytest.mark.long
@both_layouts
@pytest.mark.parametrize("traffic", TRAFFIC)
def test_write_of_a_busy_client_reaches_the_new_leader(traffic: str, shards: int | None) -> None:
    async def story() -> None:
        async with aegis.LocalCluster(3, seed=1, shards=shards, check_quorum=False) as cluster:
            db = cluster.client()
            await db.put("k", "old")
            cut_off_leader_of(cluster, db)
            began = now()

            async with busy(db, TRAFFIC[traffic]):
                await db.put("k", "new")

            assert now() - began < 2.0

    run(story())


@pytest.mark.long
@both_layouts
def test_waiting_worker_gets_a_job_from_the_new_leader(shards: int | None) -> None:
    async def story() -> None:
        async with aegis.LocalCluster(3, seed=1, shards=shards, check_quorum=False) as cluster:
            db = cluster.client()
            waiting = asyncio.ensure_future(db.queue("jobs", str).get())
            await asyncio.sleep(1.0)
            leaders = {getattr(router, "leader_address", None) for router in db._exchange.senders}
            cluster.partition([min(leaders - {None})])
            await asyncio.sleep(2.0)
            await cluster.client().queue("jobs", str).put("job")

            job = await asyncio.wait_for(waiting, 12.0)

            assert job.value == "job"

    run(story())


@pytest.mark.long
def test_client_leaves_a_deposed_leader_that_refuses_every_write() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "0")
        cluster.lead("b")
        began = now()
        cluster.nodes["a"].on_request = lambda connection, request: connection.answer(
            request, (wire.OVERLOADED, "too many entries are uncommitted")
        )

        await db.put("k", "1")

        assert now() - began < UNPROVEN_SECONDS + 0.6

    run(story())


def test_client_asks_no_other_node_while_unconfirmed_reads_alternate_with_writes() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "0")
        cluster.asked.clear()

        for _ in range(10):
            await db._dispatcher.read(Get(b"k"), UNCONFIRMED, 1.0)
            await db.put("k", "1")
            await asyncio.sleep(2 * UNPROVEN_SECONDS)

        assert {*cluster.asked} <= {"a"}

    run(story())
