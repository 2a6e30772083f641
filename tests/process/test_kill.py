"""Tests that kill -9 and power cuts lose no acknowledged write."""

import asyncio
from random import Random

import pytest

from aegis_replication import connect
from tests.support.copies import compare_replicas
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

ROUNDS = 12  # `make soak` plays fifty
SEED = 20261124


async def kill_rounds(cluster, load, seed: int, rounds: int) -> None:
    """Kill and restart a random node under load in each round, and all nodes in every fourth round."""
    random = Random(seed)
    for number in range(rounds):
        await load.wait_more(200)
        if number % 4 == 3:
            await asyncio.to_thread(cluster.kill_all)
        else:
            victim = random.choice(sorted(cluster.nodes))
            await asyncio.to_thread(cluster.nodes[victim].kill)
            await load.wait_more(50)  # the others go on without it
        await asyncio.to_thread(cluster.start)
        await asyncio.to_thread(cluster.wait_leader)


async def lost_after_rounds(cluster, loaded, seed: int, rounds: int) -> list[str]:
    cluster.start()
    await asyncio.to_thread(cluster.wait_leader)
    async with loaded(cluster, seed) as load:
        await kill_rounds(cluster, load, seed, rounds)
        await load.wait_more(200)
        load.end()
        lost = await load.find_lost()
    print(f"seed {seed}: {load.acknowledged} acknowledged in {rounds} rounds")
    return lost


def copies_equal_after_stop(cluster) -> bool:
    cluster.wait_caught_up()
    codes = cluster.stop()
    assert set(codes.values()) == {0}, {name: node.log_tail() for name, node in cluster.nodes.items()}
    for node in cluster.nodes.values():
        log = node.log_path.read_text(errors="replace")
        assert "Traceback" not in log, log
        assert "stopped after a failure" not in log, log
    return compare_replicas({name: node.directory for name, node in cluster.nodes.items()}).equal


@pytest.mark.long
async def test_nothing_acknowledged_is_lost_in_rounds_of_kill_9(cluster_of, loaded):
    cluster = cluster_of()

    lost = await lost_after_rounds(cluster, loaded, SEED, ROUNDS)

    assert lost == []
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)


@pytest.mark.parametrize("flushing", ["inline", pytest.param("aside", marks=pytest.mark.long)])
async def test_nothing_acknowledged_is_lost_to_power_cuts(cluster_of, loaded, flushing):
    cluster = cluster_of(changed="power-cut" if flushing == "inline" else "power-cut,aside")

    lost = await lost_after_rounds(cluster, loaded, SEED + 1, ROUNDS // 2)

    assert lost == []
    assert await asyncio.to_thread(copies_equal_after_stop, cluster)


@pytest.mark.long
async def test_reply_before_the_flush_loses_writes_to_a_power_cut(cluster_of, loaded):
    """This shows that the previous test can fail, by using nodes that reply before they flush."""
    cluster = cluster_of(changed="calm,power-cut,reply-before-flush")
    await asyncio.to_thread(start_all, cluster)

    async with loaded(cluster, SEED) as load:
        await load.wait_more(500)
        await load.finish()
    await asyncio.to_thread(cluster.kill_all)
    await asyncio.to_thread(start_all, cluster)

    # These nodes lose the cluster's identity too, so the client of the load would refuse them.
    async with connect(cluster.url, timeout=60) as db:
        assert None in await db.get_many(list(load.written))
