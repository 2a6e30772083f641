"""Real nodes split towards the `shard_count` of range sharding, however it was given."""

import asyncio
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._client.sharing.wishes import wishes_of
from aegis_replication._server.node import node as node_module
from aegis_replication._server.shared_node import Order, SharedNode
from aegis_replication.cluster import Cluster
from tests.support.inline_tasks import InlineTasks
from tests.support.splitting import Fill, Ledger, Summarize
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

FOUR = aegis.Sharding("range", 4, replication_factor=1)


@pytest.fixture(autouse=True)
def _engines_in_virtual_time(monkeypatch):
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node_module, "MachineThreads", InlineTasks)


async def fill(db, numbers):
    await asyncio.gather(*(db.put(f"key/{number:03}", bytes(1000)) for number in numbers))


async def keys_by_shard(db):
    await asyncio.sleep(6)
    return [row.keys for row in (await Cluster(db).wait_at_rest(timeout=60)).shards]


@pytest.mark.parametrize("way", ["argument", "file", "enable", "restore"])
def test_range_cluster_reaches_its_shard_count(tmp_path, way):
    file, data = tmp_path / "aegis.toml", tmp_path / "data"
    file.write_text('[sharding]\nstrategy = "range"\nshard_count = 4\n')

    async def main():
        if way == "restore":
            async with aegis.open() as db:
                await db.backup(tmp_path / "backup")
            await aegis.restore(tmp_path / "backup", data, cluster="copy", shards=4, strategy="range")
        async with aegis.open(data, **{"argument": {"shards": FOUR}, "file": {"config": file}}.get(way, {})) as db:
            await fill(db, range(40))
            if way == "enable":
                assert len((await Cluster(db).enable_shards(4, strategy="range")).shards) == 4
            return await keys_by_shard(db), (await Cluster(db).shards()).sharding.shard_count

    assert run(main()) == ([10] * 4, 4)


@pytest.mark.long
def test_ascending_keys_are_evened_out_across_a_change_of_the_catalogs_leader():
    async def main():
        async with aegis.LocalCluster(3, shards=aegis.Sharding("range", 4), seed=1) as cluster:
            db = cluster.client()
            for first in range(0, 200, 20):
                await fill(db, range(first, first + 20))
                await asyncio.sleep(1)
                if first == 60:
                    await db.transfer_leader()
            await asyncio.sleep(10)
            return await keys_by_shard(db)

    counts = run(main())

    assert (sum(counts), len(counts) in (4, 5), max(counts) <= 90) == (200, True, True), counts


@pytest.mark.long
def test_storage_engine_reaches_its_shard_count():
    async def main():
        async with aegis.LocalCluster(1, shards=FOUR, state_machine=Ledger) as cluster:
            await (db := cluster.client()).call_all(Fill([f"account-{number:03}" for number in range(400)]))
            await keys_by_shard(db)
            return [len(each.balances) for each in await db.query_all(Summarize())]

    assert run(main()) == [100] * 4


def test_note_names_the_oversized_shard_of_an_engine_that_one_hash_tag_keeps_from_splitting():
    async def main():
        shards = aegis.Sharding(shard_count=1, replication_factor=1, split_bytes=4096)
        async with aegis.LocalCluster(1, shards=shards, state_machine=Ledger) as cluster:
            await (db := cluster.client()).call_all(Fill(["other", *(f"{{tag}}{number}" for number in range(9))]))
            await asyncio.sleep(3)
            return (await Cluster(db).shards()).notes

    [note] = run(main())

    assert note.startswith("shard 2 is larger than 4,096 bytes, but doesn't split")


@pytest.mark.parametrize(("sharding", "wanted"), [(aegis.Sharding("range"), 1), (aegis.Sharding("range", 16), 16)])
def test_shared_node_tells_a_chosen_count_from_the_default(tmp_path, monkeypatch, sharding, wanted):
    monkeypatch.setattr("aegis_replication._server.shared_node.faulthandler", Mock())
    wishes = wishes_of({"node.data": tmp_path, "sharding": sharding}, {}, (), None)

    config = SharedNode(Order(str(tmp_path), wishes), {})._database._member.config

    assert config.shard_settings().sharding.shards_min == wanted
