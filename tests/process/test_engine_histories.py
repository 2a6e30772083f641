"""Tests that the queries of an engine with readers are linearizable on real nodes, while the leader is killed."""

import asyncio
from itertools import count

import pytest

from aegis_replication import connect
from aegis_replication.simulation.checkers.linearizability import Operation, check
from tests.support.storage_engines import Add, Count
from tests.support.waiting import HUNG_SECONDS, start_all

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("small_segments")]


async def history_with_a_kill(cluster_of, engine: str) -> list[Operation]:
    """Return the calls of two writers and three readers, before and after the leader is killed and restarted."""
    cluster = cluster_of(options=("--state-machine", f"tests.support.engine_readers:{engine}"))
    start_all(cluster)
    history, moments, written, over = [], count(), asyncio.Event(), asyncio.Event()

    async def work(name: str, *, writes: bool) -> None:
        async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
            while not over.is_set():
                if writes:
                    called, total = next(moments), await db.call(Add())
                    history.append(Operation(name, "tally", ("increment", 1), called, next(moments), total))
                    written.set()
                called, total = next(moments), await db.query(Count())
                value = b"%d" % total if total else None
                history.append(Operation(name, "tally", ("get",), called, next(moments), value))

    async def more_writes() -> None:
        for _ in range(60):
            written.clear()
            await written.wait()

    async with asyncio.TaskGroup() as tasks:
        for number in range(5):
            tasks.create_task(work(f"client {number}", writes=number < 2))
        await more_writes()
        leader = cluster.nodes[await asyncio.to_thread(cluster.wait_leader)]
        leader.kill()
        await more_writes()
        leader.start()
        await more_writes()
        over.set()
    return history


async def test_reads_beside_commands_are_linearizable(cluster_of):
    history = await history_with_a_kill(cluster_of, "lawful")

    writes = [each for each in history if each.action != ("get",)]
    reads = [each for each in history if each.action == ("get",)]
    assert any(write.called < read.returned < write.returned for write in writes for read in reads)
    assert check(history) is None


async def test_stale_readers_fail_the_linearizability_check(cluster_of):
    anomaly = check(await history_with_a_kill(cluster_of, "stale"))

    assert anomaly is not None
    assert anomaly.operation.action == ("get",)
