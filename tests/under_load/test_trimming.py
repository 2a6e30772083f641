"""Beside a writer that never pauses, snapshots are saved, and the log and the history stay bounded."""

import aegis_replication as aegis
from aegis_replication.state_machine.coordination import SHARD_HISTORY_BYTES
from tests.support.busy_writer import busy_writer
from tests.support.virtual_time import run

MEBIBYTE = 1024 * 1024


def test_every_replica_saves_a_snapshot_and_trims_its_log(store):
    async def main():
        async with aegis.LocalCluster(3, **store) as cluster:
            db, value = cluster.client(), bytes(MEBIBYTE // 4)
            logs = [node.replica().raft.log for node in cluster.nodes.values()]

            async with busy_writer(
                lambda number: db.put(f"k{number % 8}", value), writes_max=400, write_ms=0, iteration_ms=2
            ) as writer:
                await writer.until(lambda: all(log.base.index for log in logs))

            assert max(log.held_bytes for log in logs) < 32 * MEBIBYTE

    run(main())


def test_history_for_watches_stays_within_its_limit():
    async def main():
        async with aegis.LocalCluster(1, seed=1, shards=1) as cluster:
            db, value = cluster.client(), bytes(MEBIBYTE // 4)
            await db.put("tracked", "", ttl=60)
            history = cluster.nodes["n1"].replica(await db.shard_of("k")).state.tracked.history

            async with busy_writer(lambda number: db.put(f"k{number % 8}", value), writes_max=100) as writer:
                peak_bytes = await writer.peak(lambda: history.size_bytes, writes=80)

            assert SHARD_HISTORY_BYTES // 2 < peak_bytes <= SHARD_HISTORY_BYTES + MEBIBYTE

    run(main())
