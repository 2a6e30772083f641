"""Bugs that other systems had in locks, watches and deletions. tests/known-bugs.md names the reports."""

import asyncio
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._keys import machine as key_value
from aegis_replication._keys.coordination import state
from aegis_replication.state_machine.commands import Store
from aegis_replication.state_machine.coordination import Compact, Grant
from tests.support import variants
from tests.support.executed_lines import executed_lines
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

KEYS = [f"k/{number:02}" for number in range(20)]


@pytest.fixture(params=["memory", "disk"])
def with_client(request, tmp_path):
    if request.param == "disk":
        pytest.importorskip("rocksdict")
    options = {"directory": tmp_path, "store": "disk"} if request.param == "disk" else {}

    async def main(check):
        async with aegis.LocalCluster(1, seed=1, **options) as cluster, asyncio.timeout(60):
            await check(cluster.client())

    return lambda check: run(main(check))


async def queue_up(db, numbers, admitted, **options):
    """Start a waiter for each number, one after the other, and return their tasks."""

    async def wait(number):
        async with db.lock("a", **options):
            admitted.append(number)

    tasks = []
    for number in numbers:
        tasks.append(asyncio.create_task(wait(number)))
        await asyncio.sleep(0.05)
    return tasks


@pytest.mark.long
def test_dead_waiters_together_delay_the_queue_by_one_ttl(with_client):
    async def check(db):
        admitted = []
        async with db.lock("a"):
            for lease in range(1, 10):
                await db._write(Grant(lease, 2_000), None, None)
                await db._write(Store(b"locks/{a}/waiting/%016x" % lease, b"+", lease), None, None)
            await queue_up(db, [0], admitted)
        await asyncio.sleep(1)
        assert not admitted

        await asyncio.sleep(2)

        assert admitted == [0]

    with_client(check)


@pytest.mark.long
def test_waiters_keep_their_places_for_several_ttls_while_others_time_out(with_client):
    async def check(db):
        admitted = []
        async with db.lock("a"):
            impatient = await queue_up(db, range(4), admitted, timeout=1)
            patient = await queue_up(db, range(4, 10), admitted, ttl=2)

            await asyncio.sleep(5)

            assert {type(task.exception()) for task in impatient} == {aegis.NotAcquired}
            assert await db.count(prefix="locks/{a}/waiting/") == len(patient)
            assert not admitted
        await asyncio.gather(*patient)
        assert admitted == [*range(4, 10)]

    with_client(check)


@variants.quick("disk-ttl")
@pytest.mark.parametrize("cause", ["range", "lease", "ttl"])
def test_resumed_watch_reports_each_key_of_a_deletion_in_parts_after_a_compaction(with_client, cause, monkeypatch):
    monkeypatch.setattr(key_value, "HELD_BYTES_MAX", 1_000)

    async def check(db):
        async with db.lease() as lease:
            options = {"range": {}, "lease": {"lease": lease}, "ttl": {"ttl": 1}}[cause]
            versions = await asyncio.gather(*[db.put(key, "v", **options) for key in KEYS])
            async with db.watch(prefix="k/") as of_all, db.watch(KEYS[-1]) as of_last:
                cursors = {of_all.cursor: KEYS, of_last.cursor: KEYS[-1:]}
        if cause == "range":
            await db.delete_range(prefix="k/")
        while await db.count():  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        await db._write(Compact(max(versions)), None, None)

        for cursor, keys in cursors.items():
            for key in keys:
                async with db.watch(since=cursor) as changes:
                    change, cursor = await changes.get(timeout=1), changes.cursor
                assert (change.key, change.value) == (key.encode(), None)

    with_client(check)


@pytest.mark.long
def test_work_of_ending_a_lease_does_not_grow_with_other_keys(with_client):
    async def check(db):
        counts = []
        for size in (20, 200):
            await asyncio.gather(*[db.put(str(number), "v", ttl=60) for number in range(size)])
            await db.put("b", "v")  # lets the session forget the results of those puts
            with executed_lines("_keys") as lines:
                async with db.lease() as lease:
                    await db.put("a", "v", lease=lease)
            counts.append(lines.count)

        assert counts[1] < counts[0] + 100

    with_client(check)


@pytest.mark.long
def test_queue_and_watch_continue_at_a_former_leader_that_installed_a_raft_snapshot():
    async def main():
        async with aegis.LocalCluster(3, seed=1, snapshot_log_bytes=4_096, trailing_entries=0) as cluster:
            db, old, admitted = cluster.client(), cluster.leader, []
            async with asyncio.timeout(60), db.lock("a", ttl=60), db.watch(prefix="k/") as changes:
                tasks = await queue_up(db, range(10), admitted, ttl=60)
                cluster.partition([old])
                for key in KEYS:
                    await db.put(key, bytes(2_000))
                tasks[4].cancel()
                tasks += await queue_up(db, [10], admitted)
                await asyncio.sleep(2)

                with patch.object(state, "Arrivals", wraps=state.Arrivals) as restored:
                    cluster.heal()
                    await asyncio.sleep(2)
                await db.transfer_leader(old)
                tasks += await queue_up(db, [11], admitted)

                assert restored.called
                assert cluster.leader == old
                assert [(await changes.get(timeout=20)).key.decode() for _ in KEYS] == KEYS
            await asyncio.wait(tasks, timeout=30)
            assert admitted == [0, 1, 2, 3, *range(5, 12)]

    run(main())
