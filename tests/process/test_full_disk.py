"""Tests of full disks: reads continue, and writes resume in the same process once space is freed."""

import asyncio
from contextlib import suppress

import pytest

from aegis_replication._client.client import connect
from aegis_replication.errors import DiskFull, OutcomeUnknown
from tests.support.variants import long
from tests.support.waiting import start_all

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


def fill(cluster, name: str) -> None:
    directory = cluster.nodes[name].directory
    directory.with_name(f"full-{name}").touch()


def free_space(cluster, name: str) -> None:
    directory = cluster.nodes[name].directory
    directory.with_name(f"full-{name}").unlink()


async def write_until_answered(database) -> None:
    """Write until the outcome is known. Each leader's first write is appended before it fails, so it is unknown."""
    async with asyncio.timeout(HUNG_SECONDS):
        while True:
            with suppress(OutcomeUnknown):
                return await database.put("during", b"3", timeout=2.0)


@pytest.mark.long
@pytest.mark.parametrize("changed", ["calm,full-disk", *long("calm,full-disk,aside")])
async def test_full_disks_allow_reads_and_writes_resume_when_space_is_freed(cluster_of, changed):
    cluster = cluster_of(changed=changed)
    await asyncio.to_thread(start_all, cluster)
    processes = {name: node.pid for name, node in cluster.nodes.items()}
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        await database.put("before", b"1")

        for name in cluster.nodes:
            fill(cluster, name)
        with pytest.raises(DiskFull, match=r"doesn't accept writes: .* is full .*: free .*reads are still served"):
            await write_until_answered(database)
        read = await database.get("before")
        assert await database.transact(lambda tx: tx.get("before")) == read
        shown = cluster.status(timeout=HUNG_SECONDS)
        for name in cluster.nodes:
            free_space(cluster, name)
        await database.put("after", b"4")

        assert read.value == b"1"
        assert any("is full" in status["disk"]["full"] for status in shown.values() if status)
        assert (await database.get("after")).value == b"4"
        assert {name: node.pid for name, node in cluster.nodes.items() if node.is_running} == processes


async def test_leader_with_a_full_disk_steps_down_and_recovers_without_restart(cluster_of):
    cluster = cluster_of(changed="calm,full-disk")
    leader = await asyncio.to_thread(start_all, cluster)
    async with connect(f"aegis://{cluster.endpoints}", timeout=HUNG_SECONDS) as database:
        await database.put("before", b"1")

        fill(cluster, leader)
        for number in range(20):
            await database.put(f"during/{number}", b"2")
        follower_of = await asyncio.to_thread(cluster.wait_leader)
        free_space(cluster, leader)
        await asyncio.to_thread(cluster.wait_caught_up)

        assert follower_of != leader
        assert (await database.get("during/19")).value == b"2"
    assert cluster.nodes[leader].is_running
    assert "writes are refused until then" in cluster.nodes[leader].log_path.read_text()
