"""A queue's jobs keep their state through backup and restore."""

import pytest

import aegis_replication as aegis
from tests.support import variants
from tests.support.stored_shards import _quick_disks, restore, started  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@variants.quick("4")
@pytest.mark.parametrize("shards", [None, 4])
def test_waiting_claimed_and_dead_jobs_survive_backup_and_restore(tmp_path, shards):
    async def main():
        async with aegis.LocalCluster(1, shards=shards, seed=1) as cluster:
            db = cluster.client()
            mail = db.queue("mail", str, visibility=60, attempts=1)
            for name in ("dead", "claimed", "waiting"):
                await mail.put(name, id=name)
            async with await mail.get():
                raise ConnectionError("refused")
            assert (await mail.get()).value == "claimed"
            await db.backup(tmp_path / "backup")

        await restore(tmp_path / "backup", tmp_path, "r1")

        async with started(tmp_path, "r1") as db:
            mail = db.queue("mail", str)
            await mail.put("duplicate", id="waiting")
            stats = await mail.stats()
            assert (stats.waiting, stats.claimed, stats.dead) == (1, 1, 1)
            [letter] = [each async for each in mail.dead_letters()]
            assert (letter.id, letter.value, letter.attempts) == ("dead", "dead", 1)
            assert "refused" in letter.error
            for expected in ("waiting", 1), ("claimed", 2):  # the second arrives when its claim lapses
                job = await mail.get(timeout=120)
                assert (job.value, job.attempt) == expected
                await job.ack()
            assert await mail.get(timeout=1) is None

    run(main())
