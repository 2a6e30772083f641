"""Beside a writer that never pauses, snapshots are saved, and the log and the history stay bounded."""

import aegis_replication as aegis
from tests.support.busy_writer import busy_writer
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

MEBIBYTE = 1024 * 1024


def test_every_replica_saves_a_snapshot_and_trims_its_log():
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, value = cluster.client(), bytes(MEBIBYTE // 2)
            logs = [node.replica().raft.log for node in cluster.nodes.values()]

            async with busy_writer(lambda number: db.put(f"k{number % 8}", value), writes_max=200) as writer:
                await writer.until(lambda: all(log.base.index for log in logs))

            assert max(log.held_bytes for log in logs) < 32 * MEBIBYTE

    run(main())
