"""The updates of a lost node bring back no removed data, neither by its return nor by an import."""

import asyncio
from contextlib import nullcontext

import pytest

import aegis_replication as aegis
from aegis_replication.crdt import LWWMap, ORMap, ORSet, ResettableCounter, RWSet
from tests.support.object_clusters import on_nodes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

pytestmark = pytest.mark.long

NUMBERS = range(80)  # enough garbage for a collection
COLLECTION_SECONDS = 80


async def lose(cluster, node):
    await cluster.kill(node)
    cluster.heal()
    await asyncio.sleep(2)
    await cluster.client().remove_node(node)


async def bring_back(cluster, node):
    await cluster.start(node)
    await cluster.client().add_node(node, f"{node}.invalid:1", timeout=10)
    await asyncio.sleep(5)


def handles(cluster, node):
    """Return a map, a set and a nested map, whose removals leave tombstones."""
    db = cluster.client()
    nested = db.crdt("site", ORMap, node=node).at("tokens", LWWMap)
    return db.crdt("tokens", LWWMap, node=node), db.crdt("admins", RWSet, node=node), nested


async def export_before_a_collection(cluster):
    """Lose n3 with late updates, and return its export once the others have collected later removals."""
    tokens, admins, nested = handles(cluster, "n1")
    likes = cluster.client().crdt("likes", ResettableCounter, node="n1")
    for each in tokens, nested:
        await each.update(dict.fromkeys(NUMBERS, "valid"), consistency="all")
    await asyncio.gather(*(admins.add(number, consistency="all") for number in NUMBERS))
    await likes.increment(consistency="all")
    cluster.partition(["n3"])
    late, db = handles(cluster, "n3"), cluster.client()
    await asyncio.gather(late[0].set(0, "renewed"), late[1].add(0), late[2].set(0, "renewed"))
    await db.crdt("cart", ORSet, node="n3").add("milk")
    await db.crdt("likes", ResettableCounter, node="n3").increment(5)
    export = await db.export_crdts(node="n3", consistency="one")
    await lose(cluster, "n3")
    for number in NUMBERS:
        await asyncio.gather(tokens.remove(number), admins.remove(number), nested.remove(number))
    await asyncio.sleep(COLLECTION_SECONDS)
    return export


def test_import_names_the_objects_that_would_revive_data_and_merges_the_others():
    async def main():
        async with aegis.LocalCluster(3, timeout=30) as cluster:
            export, db = await export_before_a_collection(cluster), cluster.client()

            for _ in range(2):
                with pytest.raises(aegis.InvalidArgument, match="imported except 'admins', 'site', 'tokens'\\. "):
                    await db.import_crdts(export, node="n1")
            await asyncio.sleep(5)

            for node in "n1", "n2":
                assert not any([await each.value() for each in handles(cluster, node)])
                assert await db.crdt("cart", ORSet, node=node).value() == {"milk"}
                assert await db.crdt("likes", ResettableCounter, node=node).value() == 6

    run(main())


def test_node_that_has_missed_a_collection_is_refused_with_the_reason_and_does_not_stay_a_learner():
    async def main():
        async with aegis.LocalCluster(3, timeout=30) as cluster:
            await export_before_a_collection(cluster)

            with pytest.raises(aegis.Refused, match=r"n3 was unreachable at its removal.*import the file"):
                await bring_back(cluster, "n3")
            await asyncio.sleep(2)

            assert [row.node for row in (await cluster.client().members()).members] == ["n1", "n2"]
            assert not any([await each.value() for each in handles(cluster, "n1")])

    run(main())


def test_node_that_has_missed_no_collection_returns_with_its_updates():
    async def main():
        async with aegis.LocalCluster(3, timeout=30) as cluster:
            await cluster.client().crdt("cart", ORSet).add("tea", consistency="all")
            cluster.partition(["n3"])
            await cluster.client().crdt("cart", ORSet, node="n3").add("milk")
            await lose(cluster, "n3")

            await bring_back(cluster, "n3")

            assert await cluster.client().crdt("cart", ORSet, node="n1").value() == {"tea", "milk"}

    run(main())


def test_node_that_was_lost_before_three_others_is_refused_after_any_collection():
    async def main():
        async with aegis.LocalCluster(2, timeout=30) as cluster:
            node = await cluster.add_node()
            await cluster.client().crdt("cart", ORSet, node=node).add("deleted", consistency="all")
            await lose(cluster, node)
            await cluster.client().crdt("cart", ORSet, node="n1").delete_object()
            for _ in range(3):
                await lose(cluster, await cluster.add_node())
            await cluster.client().crdt("other", ORSet, node="n1").add("x")
            await asyncio.sleep(10)

            with pytest.raises(aegis.Refused, match="unreachable at its removal"):
                await bring_back(cluster, node)

    run(main())


def test_short_runs_collect_the_garbage_of_a_counter(tmp_path):
    async def main():
        for _ in range(60):
            async with aegis.open(tmp_path) as db:
                await db.crdt("runs", "PNCounter").increment()
                read = await db.crdt("runs", "PNCounter").read()

        assert (read.value, len(read.context.actors) < 30) == (60, True)

    run(main())


def test_short_runs_can_import_from_a_running_cluster_again_after_a_deletion(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "server") as server:
            for number in range(4):
                await server.crdt(f"order/{number}", ORSet).add("tea")
                async with aegis.open(tmp_path / "job") as db:
                    await asyncio.sleep(0.2)
                    await db.import_crdts(await server.export_crdts())
                    assert await db.crdt(f"order/{number}", ORSet).value() == {"tea"}
                    await db.crdt(f"order/{number}", ORSet).delete_object()

    run(main())


def test_export_of_another_cluster_revives_nothing_that_was_removed_here(tmp_path):
    async def main():
        async with aegis.open(tmp_path / "a") as source, aegis.open(tmp_path / "b") as db:
            await source.crdt("tokens", LWWMap).update(dict.fromkeys(NUMBERS, "valid"))
            await db.import_crdts(await source.export_crdts())
            await source.crdt("tokens", LWWMap).set(0, "renewed")
            await asyncio.sleep(1)
            for number in NUMBERS:
                await db.crdt("tokens", LWWMap).remove(number)
            await asyncio.sleep(COLLECTION_SECONDS)

            with pytest.raises(aegis.InvalidArgument, match="imported except 'tokens'"):
                await db.import_crdts(await source.export_crdts())

            assert await db.crdt("tokens", LWWMap).value() == {}

    run(main())


def test_update_that_a_deletion_has_not_seen_survives_it_also_on_a_node_that_was_never_lost():
    async def main():
        async with aegis.LocalCluster(3, timeout=30) as cluster:
            tokens = handles(cluster, "n1")[0]
            await tokens.update({0: "valid", 1: "valid"}, consistency="all")
            cluster.partition(["n3"])
            await handles(cluster, "n3")[0].set(0, "renewed")
            await asyncio.sleep(1)
            await tokens.remove(0)
            await tokens.delete_object()
            cluster.heal()
            await asyncio.sleep(5)

            assert await tokens.value(consistency="all") == {0: "renewed"}

    run(main())


async def export_late_update_of_a_summed_counter(cluster, method):
    """Return the export of n3, which has called `method` on a counter at 1 that the cluster has since summed to 3."""
    await cluster.counter("n1", ResettableCounter).increment(consistency="all")
    cluster.partition(["n3"])
    await getattr(cluster.counter("n3", ResettableCounter), method)()
    await cluster.client().crdt("cart", ORSet, node="n3").add("milk")
    export = await cluster.client().export_crdts(node="n3", consistency="one")
    await lose(cluster, "n3")
    for _ in range(2):
        await cluster.counter("n1", ResettableCounter).increment()
    await asyncio.sleep(10)
    return export


@on_nodes()
async def test_import_leaves_out_a_late_reset_that_would_remove_later_increments(cluster):
    export = await export_late_update_of_a_summed_counter(cluster, "reset")

    with pytest.raises(aegis.InvalidArgument, match="imported except 'visits'"):
        await cluster.client().import_crdts(export, node="n1")

    assert await cluster.values(ResettableCounter) == {3}


@on_nodes()
async def test_import_counts_a_late_increment_of_a_summed_counter(cluster):
    export = await export_late_update_of_a_summed_counter(cluster, "increment")

    await cluster.client().import_crdts(export, node="n1", consistency="all")

    assert await cluster.values(ResettableCounter) == {4}


@on_nodes()
async def test_import_that_leaves_out_objects_waits_for_its_consistency_level(cluster):
    export = await export_late_update_of_a_summed_counter(cluster, "reset")
    cluster.starved = {"n2"}

    with pytest.raises(aegis.NotEnoughNodes):
        await cluster.client().import_crdts(export, node="n1", consistency="all", timeout=3)
    cluster.starved = set()
    with pytest.raises(aegis.InvalidArgument, match="imported except"):
        await cluster.client().import_crdts(export, node="n1", consistency="all")

    assert await cluster.client().crdt("cart", ORSet, node="n2").value() == {"milk"}


@pytest.mark.parametrize("is_reset", [False, True])
@on_nodes(1)
async def test_second_import_is_left_out_if_its_source_has_summed_a_counter_that_was_reset_here(cluster, is_reset):
    async with aegis.open() as source:
        db, there = cluster.client(), source.crdt("visits", ResettableCounter)
        await there.increment()
        await db.import_crdts(await source.export_crdts())
        if is_reset:
            await cluster.counter("n1", ResettableCounter).reset()
        await there.increment(5)
        await asyncio.sleep(10)

        with pytest.raises(aegis.InvalidArgument, match="except 'visits'") if is_reset else nullcontext():
            await db.import_crdts(await source.export_crdts())

        assert await cluster.values(ResettableCounter) == {0 if is_reset else 6}
