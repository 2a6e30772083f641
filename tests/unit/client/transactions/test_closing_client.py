"""Tests of the cleanup of a client's last transaction when the client closes."""

import aegis_replication as aegis
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_close_releases_the_locks_of_the_last_transaction() -> None:
    async def main() -> None:
        async with aegis.LocalCluster(1, shards=3, seed=1) as cluster:
            async with cluster.client() as db, db.transaction() as tx:
                for key in "abcdefgh":
                    await tx.put(key, "1")

            other = cluster.client(timeout=0.05)
            assert [await other.increment(key) for key in "abcdefgh"] == [2] * 8

    run(main())
