"""While a cluster gains shards, its nodes and clients add no needless delay to the splits."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc.leadership import Leadership
from aegis_replication._core.sharding.shard_machine import ShardState
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication._server.runtime.transfer_work import TransferWork
from aegis_replication.cluster import Cluster
from aegis_replication.storage._disk_store.disk_store import DiskStore
from tests.support.stored_shards import _quick_disks, contents, fill  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

KEYS = {b"k%d" % number: b"%d" % number for number in range(20)}


def delay_first_snapshots(monkeypatch, nodes):
    """Make `nodes` take a second for each new shard's first snapshot. Return the list of all later save requests."""
    save, requests = SnapshotWork.save, []

    async def save_slowly(work, request):
        requests.append(request)
        if request.is_urgent and work._node in nodes:
            await asyncio.sleep(1)
        return await save(work, request)

    monkeypatch.setattr(SnapshotWork, "save", save_slowly)
    return requests


async def enable_shards(cluster, count):
    db = cluster.client()
    await fill(db, KEYS)
    await Cluster(db).enable_shards(count)
    await asyncio.sleep(5)
    assert await contents(db) == KEYS


@pytest.mark.long
def test_leader_freezes_no_state_for_a_follower_that_is_writing_its_own(tmp_path, monkeypatch):
    delay_first_snapshots(monkeypatch, {"n3"})
    frozen = []
    monkeypatch.setattr(TransferWork, "serve_frozen", lambda work, request: frozen.append(request))

    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, store="disk", seed=1) as cluster:
            await enable_shards(cluster, 2)
            return [len(node.replica(3).state) for node in cluster.nodes.values()]

    sizes = run(main())

    assert sizes == [sizes[0]] * 3
    assert frozen == []


def test_rows_are_copied_only_after_the_last_split(tmp_path, monkeypatch):
    delay_first_snapshots(monkeypatch, {"n1"})
    absorb, shard_counts = DiskStore.absorb_layers, set()

    async def main():
        def count_and_absorb(store):
            if store.has_layers:
                shard_counts.add(len(cluster.nodes["n1"].groups.catalog.shards))
            return absorb(store)

        monkeypatch.setattr(DiskStore, "absorb_layers", count_and_absorb)
        async with aegis.LocalCluster(1, directory=tmp_path, store="disk", seed=1) as cluster:
            await enable_shards(cluster, 4)

    run(main())

    assert shard_counts == {4}


@pytest.mark.long
@pytest.mark.parametrize("store", ["memory", "disk"])
def test_shards_below_the_limit_report_their_size_without_a_sizing(tmp_path, monkeypatch, store):
    delay_first_snapshots(monkeypatch, {"n1"})
    measure, shard_counts = ShardState.measure_key_runs, set()

    async def main():
        def count_and_measure(state):
            shard_counts.add(len(node.groups.catalog.shards))
            return measure(state)

        monkeypatch.setattr(ShardState, "measure_key_runs", count_and_measure)
        async with aegis.LocalCluster(1, directory=tmp_path, store=store, seed=1) as cluster:
            node = cluster.nodes["n1"]
            await enable_shards(cluster, 4)
            return sum(node.replica(shard.id).report().data_bytes for shard in node.groups.catalog.shards)

    assert run(main()) == sum(len(key + value) for key, value in KEYS.items())
    assert shard_counts == set()


@pytest.mark.long
def test_client_asks_often_for_the_leader_of_a_shard_that_is_starting(tmp_path, monkeypatch):
    find, searches = Leadership.find, []

    def count_and_find(leadership, failures):
        searches.append(leadership._locator.group)
        return find(leadership, failures)

    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, seed=1) as cluster:
            db = cluster.client()
            await enable_shards(cluster, 1)
            delay_first_snapshots(monkeypatch, {"n1", "n2", "n3"})
            monkeypatch.setattr(Leadership, "find", count_and_find)
            split = asyncio.ensure_future(Cluster(cluster.client()).split(2))
            while not split.done():
                await asyncio.gather(*(db.put(key, b"") for key in KEYS), asyncio.sleep(0.01))
            await split

    run(main())

    assert 18 <= searches.count(3) < 60


@pytest.mark.long
def test_replicas_are_compared_only_after_the_rows_of_a_split_are_copied(tmp_path, monkeypatch):
    delay_first_snapshots(monkeypatch, {"n1", "n2"})
    snapshot, had_layers = DiskStore.snapshot, set()

    def note_and_snapshot(store, *arguments):
        had_layers.add(store.has_layers)
        return snapshot(store, *arguments)

    async def main():
        async with aegis.LocalCluster(2, directory=tmp_path, store="disk", seed=1) as cluster:
            await enable_shards(cluster, 4)
            await asyncio.sleep(3)
            return [replica.comparison.last_compared_index for replica in cluster.nodes["n1"].groups.replicas.values()]

    monkeypatch.setattr(DiskStore, "snapshot", note_and_snapshot)

    assert all(run(main()))
    assert had_layers == {False}
