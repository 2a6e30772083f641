"""A node receives a snapshot and catches up beside a writer that never pauses."""

import asyncio

import aegis_replication as aegis
from tests.support.busy_writer import busy_writer
from tests.support.virtual_time import run

VALUE = bytes(128 * 1024)


def overwriting(db):
    return lambda number: db.put(f"k{number % 32}", VALUE)


async def fill_and_discard_log(cluster, db):
    """Return the leader's replica once its state can only be sent as a snapshot of several windows."""
    await asyncio.gather(*map(overwriting(db), range(32)))
    leader = cluster.nodes[await cluster.wait_leader()].replica()
    leader.snapshots.discard_for_good(index := leader.applied)
    await asyncio.sleep(2)
    assert leader.raft.log.base.index >= index
    return leader


def test_new_node_gets_a_snapshot_and_becomes_a_voter(store):
    async def main():
        async with aegis.LocalCluster(1, **store) as cluster:
            leader = await fill_and_discard_log(cluster, db := cluster.client())

            async with busy_writer(overwriting(db), writes_max=600, write_ms=0, iteration_ms=2):
                name = await cluster.add_node()

            assert name in leader.raft.configuration.voters
            assert name in leader.sending.receivers

    run(main())


def test_lagging_node_gets_a_snapshot_and_catches_up(store):
    async def main():
        async with aegis.LocalCluster(3, **store) as cluster:
            await cluster.stop(name := min(cluster.nodes.keys() - {cluster.leader}))
            leader = await fill_and_discard_log(cluster, db := cluster.client())

            async with busy_writer(overwriting(db), writes_max=600, write_ms=0, iteration_ms=2) as writer:
                follower = (await cluster.start(name)).replica()
                await writer.until(lambda: follower.applied >= leader.applied - 4)

            assert name in leader.sending.receivers

    run(main())


def test_replicas_compare_their_states():
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            comparisons = [node.replica().comparison for node in cluster.nodes.values()]

            async with busy_writer(
                overwriting(cluster.client()), writes_max=800, write_ms=0, iteration_ms=10
            ) as writer:
                first = comparisons[0].last_compared_index
                await writer.until(lambda: all(each.last_compared_index > first for each in comparisons))

    run(main())
