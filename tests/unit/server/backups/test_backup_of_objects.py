"""One backup holds all kinds of data, and garbage collection follows the membership of a real cluster."""

import asyncio
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol.status import parse_status
from aegis_replication._server.observability.diagnosis import _describe_gc_blockers
from aegis_replication._server.observability.survey import SurveyedNode
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

GOLDEN = Path(__file__).parents[3] / "golden" / "objects-3.backup"


async def take_backup(file, **options):
    async with aegis.LocalCluster(3, seed=1, **options) as cluster:
        db = cluster.client()
        await db.put("order/1", "paid")
        for name in ("purged", "deleted", "visits"):
            await db.crdt(name, "PNCounter").increment(5, consistency="all")
        await db.crdt("purged", "PNCounter").delete_object()
        await asyncio.sleep(4)
        await cluster.kill("n3")
        await db.crdt("deleted", "PNCounter").delete_object()
        await db.crdt("visits", "PNCounter", node="n2").increment()
        return await db.backup(file)


async def check_restore(file, directory):
    restored = await aegis.restore(file, directory, cluster="new")
    assert str(restored.contents) == "1 key, 0 instances, 1 object, 0 leases, 0 users"
    for visits in (6, 7):
        async with aegis.open(directory, cluster="new") as db:
            assert (await db.count(), await db.crdts()) == (1, [("visits", "PNCounter")])
            assert await db.crdt("visits", "PNCounter").value() == visits
            await db.crdt("visits", "PNCounter").increment()


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"shards": 2}])
def test_backup_holds_the_objects_of_all_reachable_members(tmp_path, options):
    head = run(take_backup(tmp_path / "backup", **options))

    assert head.objects_missing == ("n3",)
    run(check_restore(tmp_path / "backup", tmp_path / "restored"))


def test_golden_backup_with_objects_restores(tmp_path):
    run(check_restore(GOLDEN, tmp_path / "restored"))


def test_new_cluster_backup_counts_users_but_not_deleted_objects(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "data") as db:
            await db.crdt("cart", "ORSet").add("tea")
            await db.crdt("cart", "ORSet").delete_object()
            await db.add_user("root", "admin")
            await db.backup(tmp_path / "backup")
        return await aegis.restore(tmp_path / "backup", tmp_path / "restored", cluster="new")

    contents = run(main()).contents

    assert (contents.objects, contents.users) == (0, 1)


@pytest.mark.long
def test_offline_learner_blocks_tombstone_collection_until_removed():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db = cluster.client()
            await cluster.add_node()
            await db.demote("n2")
            await db.crdt("cart", "ORSet").add("tea", consistency="all")
            await cluster.kill("n2")

            await db.crdt("cart", "ORSet").delete_object()
            await asyncio.sleep(6)
            report = (await db.status())[0].report
            assert report["objects"]["tombstones"] == 1
            node = SurveyedNode("n1", "", parse_status(report))
            assert "garbage collection of objects waits for n2" in _describe_gc_blockers([node])
            await db.remove_node("n2")
            await asyncio.sleep(3)

            assert (await db.status())[0].report["objects"]["tombstones"] == 0

    run(main())
