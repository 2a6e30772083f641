"""Real nodes, of which one starts on an old copy of its directory. Also what the floor must not disturb."""

import asyncio
import shutil
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus import internal
from aegis_replication._server.offline.cutting import cut_log
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.log import NOTHING
from aegis_replication.storage.inspection import Inspection
from tests.support.stored_shards import KEYS, _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SOME_KEYS = [*KEYS][:8]
FLOOR_SECONDS = 3.0  # two of the leader's periods, each of which a quiescent shard may prolong by a second


@pytest.fixture(autouse=True)
def short_periods(monkeypatch):
    """Let leaders raise the floor ten times as often as usual."""
    raise_floor_every = internal.raise_floor_every
    monkeypatch.setattr(internal, "raise_floor_every", lambda raft, every_ms: raise_floor_every(raft, every_ms / 10))


async def write(db, value):
    for key in SOME_KEYS:
        await db.put(key, value)


async def values(db):
    return {(await db.get(key)).value for key in SOME_KEYS}


def stored_floors(directory):
    with Inspection(str(directory)) as inspection:
        return {each.hard_state.floor for each in inspection.groups().values()}


async def start_n2_and_old_n3(cluster, root):
    """Commit "wednesday" on n1 and n3, kill both, and start n2 with a copy of n3 from "monday"."""
    db = cluster.client()
    await write(db, "monday")
    await cluster.stop("n3")
    shutil.copytree(root / "n3", root / "copy")
    await cluster.start("n3")
    await write(db, "tuesday")
    await asyncio.sleep(FLOOR_SECONDS)
    await cluster.kill("n2")
    await write(db, "wednesday")
    await cluster.kill("n1")
    await cluster.kill("n3")
    shutil.rmtree(root / "n3")
    (root / "copy").rename(root / "n3")
    await cluster.start("n2")
    await cluster.start("n3")
    await asyncio.sleep(2.0)
    return db


@pytest.mark.parametrize("shards", [None, 2])
def test_old_copy_elects_no_leader_that_lacks_an_acknowledged_write(tmp_path, caplog, shards):
    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, shards=shards) as cluster:
            db = await start_n2_and_old_n3(cluster, tmp_path)

            await cluster.start("n1")

            assert await values(db) == {b"wednesday"}

    run(main())
    assert caplog.text.count("its vote counts only if all voters agree") in ((1,) if shards is None else (2, 3))


@pytest.mark.parametrize("shards", [None, 2])
def test_cluster_that_waits_for_a_lost_voter_is_recovered_without_the_old_copy(tmp_path, shards):
    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, shards=shards) as cluster:
            await start_n2_and_old_n3(cluster, tmp_path)

        if shards:
            recover_shards([tmp_path / "n2"], now_ms=1, random=Random(1))
        else:
            recover_as_sole_voter(tmp_path / "n2", now_ms=1, random=Random(1))

        assert stored_floors(tmp_path / "n2") == {NOTHING}
        async with aegis.open(tmp_path / "n2", node_id="n2") as db:
            assert await values(db) == {b"tuesday"}

    run(main())


@pytest.mark.parametrize("shards", [None, 2])
def test_voter_that_joined_after_the_floor_was_stored_elects_a_leader(caplog, shards):
    async def main():
        async with aegis.LocalCluster(2, shards=shards, snapshot_threshold=5, trailing_entries=0) as cluster:
            db = cluster.client()
            await write(db, "monday")
            await asyncio.sleep(FLOOR_SECONDS)
            await cluster.add_node()
            await asyncio.sleep(3.0)

            await cluster.kill("n1")

            await write(db, "tuesday")

    run(main())
    assert "all voters agree" not in caplog.text


@pytest.mark.parametrize("shards", [None, 2])
def test_idle_cluster_flushes_nothing_once_it_has_stored_the_floor(tmp_path, shards):
    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, shards=shards) as cluster:
            await write(cluster.client(), "monday")
            await asyncio.sleep(FLOOR_SECONDS)
            before = [node.storage.flushes.count for node in cluster.nodes.values()]

            await asyncio.sleep(FLOOR_SECONDS)

            assert [node.storage.flushes.count for node in cluster.nodes.values()] == before

    run(main())


def test_cut_below_the_floor_resets_it(tmp_path):
    async def main():
        async with aegis.LocalCluster(2, directory=tmp_path) as cluster:
            db = cluster.client()
            await write(db, "monday")
            await db.put("lost", "a value that is damaged")
            await write(db, "tuesday")
            await asyncio.sleep(FLOOR_SECONDS)
            await db.remove_node("n2")
        (floor,) = stored_floors(tmp_path / "n1")
        for segment in (tmp_path / "n1/log").glob("*.wal"):
            segment.write_bytes(segment.read_bytes().replace(b"that is damaged", b"that is DAMAGED"))

        cut = cut_log(tmp_path / "n1", now_ms=1_000, random=Random(1), confirm=lambda plan: True)

        assert cut.last_index < floor.index
        assert stored_floors(tmp_path / "n1") == {NOTHING}
        async with aegis.open(tmp_path / "n1") as db:
            assert await values(db) == {b"monday"}

    run(main())
