"""Tests of what a node serves and reports while it lacks CRDT objects that its peers have."""

import asyncio
import shutil
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.replica.events import PeerRefused
from aegis_replication.errors import Refused, Unavailable
from tests.support.object_clusters import ObjectNodes, on_nodes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

WAITING, READY = (True, True, True), (False, False, False)


async def add_starved_node(cluster):
    """Count 1000 visits, and return a new member that can't copy them."""
    await cluster.counter().increment(1000, consistency="all")
    cluster.starved = {f"n{len(cluster.nodes) + 1}"}
    return await cluster.add_node()


@on_nodes(1)
async def test_new_node_refuses_the_calls_that_need_its_copy(cluster):
    node, db = await add_starved_node(cluster), cluster.client(timeout=0.1)
    visits, tags = db.crdt("visits", "PNCounter", node=node), db.crdt("tags", "ORSet", node=node)
    await visits.increment()

    for call in (
        visits.value,
        visits.delete_object,
        lambda: visits.value(consistency="quorum"),
        lambda: tags.remove("old"),
        lambda: db.crdt("note", "Text", node=node).insert(0, "x"),
        lambda: db.crdt("map", "ORMap", node=node).at("open", "DWFlag").enable(),
        lambda: db.crdt("admins", "RWSet", node=node).add("ada"),
        lambda: db.crdt("title", "MVRegister", node=node).set("new"),
        lambda: db.crdts(node=node),
        lambda: db.export_crdts(node=node, consistency="one"),
    ):
        with pytest.raises(Unavailable, match="it hasn't copied the objects yet"):
            await call()
    cluster.starved = ()

    assert await cluster.values() == {1001}


@on_nodes(1)
async def test_readiness_status_and_service_manager_wait_for_the_copy(cluster):
    node = await add_starved_node(cluster)
    await asyncio.sleep(4)
    assert (cluster.signals("n1"), cluster.signals(node)) == (READY, WAITING)

    cluster.starved = ()
    await asyncio.sleep(2)

    assert cluster.signals(node) == READY


@on_nodes(1)
async def test_client_with_only_the_address_of_a_new_node_uses_another_only_during_the_copy(cluster):
    db = cluster.client_of(await add_starved_node(cluster))

    async def read_twice():
        for pause in (6, 0.1):
            await asyncio.sleep(pause)
            assert await db.crdt("visits", "PNCounter").value() == 1000
        return db._object_calls.last_node

    assert await read_twice() == "n1"
    cluster.starved = ()
    assert await read_twice() == "n2"


@on_nodes()
async def test_client_of_objects_outlives_the_only_node_that_it_was_given(cluster):
    db = cluster.client_of("n1")
    await db.crdt("visits", "PNCounter").increment(consistency="all")

    await cluster.kill("n1")

    assert await db.crdt("visits", "PNCounter").value() == 1


@on_nodes(2)
async def test_client_raises_refused_if_only_a_discovered_node_of_another_cluster_answers(cluster):
    db = cluster.client_of("n1")
    await db.crdt("visits", "PNCounter").increment(consistency="all")
    await cluster.kill("n1")

    db._exchange.links.identity.cluster_id += 1  # as after a recovery from n2

    with pytest.raises(Refused):
        await db.crdt("visits", "PNCounter").value(timeout=1)


@on_nodes()
async def test_client_prefers_any_given_node_to_a_discovered_one(cluster):
    db, served = cluster.client_of("n1", "n2"), []
    await db.status()  # which connects to n3

    for node in ("n1", "n2"):
        await cluster.kill(node)
        await db.crdt("visits", "PNCounter").value()
        served.append(db._object_calls.last_node)
        await cluster.start(node)

    assert served == ["n2", "n1"]


@on_nodes(1)
async def test_node_that_restarts_during_its_copy_serves_only_the_export_of_its_updates(cluster):
    node = await add_starved_node(cluster)
    await cluster.counter(node).increment()
    await cluster.kill("n1")

    await cluster.restart(node)

    with pytest.raises(Unavailable, match="hasn't copied"):
        await cluster.counter(node).value(timeout=0.2)
    assert b"visits" in await cluster.client().export_crdts(node=node, consistency="one")
    assert cluster.signals(node) == (True, True, False)


@on_nodes(1)
async def test_new_node_with_its_copy_serves_alone_after_a_restart(cluster):
    await cluster.counter().increment(1000)
    assert await cluster.counter(await cluster.add_node()).value() == 1000
    await cluster.kill("n1")

    await cluster.restart("n2")

    assert await cluster.values() == {1000}


@on_nodes(1)
async def test_new_nodes_serve_their_own_updates_only_once_the_lost_holder_is_removed(cluster):
    await add_starved_node(cluster)
    cluster.starved = {"n2", "n3"}
    await cluster.add_node()
    await cluster.counter("n2").increment()
    await cluster.kill("n1")
    cluster.starved = ()

    with pytest.raises(Unavailable, match="hasn't copied"):
        await cluster.counter("n3").value(timeout=4)
    await cluster.client().remove_node("n1")

    assert await cluster.values() == {1}


@on_nodes(1)
async def test_new_node_waits_for_what_another_new_node_has_inherited(cluster):
    await add_starved_node(cluster)
    cluster.starved = {"n2", "n3"}
    await cluster.add_node()
    await asyncio.sleep(2)
    cluster.starved = {"n3"}

    with patch.object(cluster.nodes["n3"].groups.objects.gossip, "_on_seen"):  # n3 knows only that n2 was empty
        await cluster.client().remove_node("n1")
        await asyncio.sleep(4)

    assert cluster.signals("n3")[:2] == (True, True)


@on_nodes()
async def test_restarted_node_serves_its_objects_and_is_ready_once_it_has_caught_up(cluster):
    await cluster.counter().increment(consistency="all")
    await cluster.kill("n3")
    await cluster.counter("n1").increment()
    cluster.starved = {"n3"}

    await cluster.start("n3")
    await asyncio.sleep(1)
    assert (await cluster.counter("n3").value(), cluster.signals("n3")) == (1, WAITING)
    cluster.starved = ()
    await asyncio.sleep(2)
    cluster.starved = {"n3"}
    await cluster.counter("n1").increment()
    await asyncio.sleep(2)

    assert (await cluster.counter("n3").value(), cluster.signals("n3")) == (2, READY)


@on_nodes()
async def test_first_objects_of_a_cluster_make_no_node_unready(cluster):
    assert cluster.signals("n3") == READY
    cluster.starved = {"n3"}

    await cluster.counter("n1").increment()
    await asyncio.sleep(2)

    assert not any(cluster.nodes["n3"].readiness().values())


@pytest.mark.usefixtures("small_segments")
def test_initial_voter_that_has_lost_its_disk_refuses_reads_and_updates(tmp_path):
    async def main():
        async with ObjectNodes(3, seed=1, directory=tmp_path) as cluster:
            await asyncio.sleep(0.5)
            await cluster.counter().increment(consistency="all")
            await cluster.kill("n1")
            shutil.rmtree(tmp_path / "n1")
            await cluster.start("n1")

            for call in (cluster.counter("n1").increment, cluster.counter("n1").value):
                with pytest.raises(Unavailable, match="another node"):
                    await call(timeout=1)
            assert await cluster.counter().value() == 1

    run(main())


@pytest.mark.parametrize("is_sharded", [False, True])
def test_initial_voter_with_a_new_directory_serves_no_objects_and_says_why(is_sharded):
    async def main():
        async with aegis.open(None, node_id="n1", peers=["n1", "n2", "n3"], cluster="alone") as db:
            visits = db.crdt("visits", "PNCounter")
            for call in visits.increment, visits.value:
                with pytest.raises(Unavailable, match="until it has reached n2, n3"):
                    await call(timeout=5)

            db.node.groups.handle(PeerRefused("n2", PeerInfo(has_log=True, is_sharded=is_sharded)))

            with pytest.raises(Unavailable, match="its peers haven't admitted it"):
                await visits.value(timeout=0.1)

    run(main())


@on_nodes(1)
async def test_backup_fails_if_only_copying_nodes_respond(cluster, tmp_path):
    await cluster.counter().increment()
    cluster.starved = {"n2", "n3"}
    for _ in range(2):
        await cluster.add_node()
    await asyncio.sleep(2)
    await cluster.stop("n1")

    with pytest.raises(Unavailable, match="copied the objects"):
        await cluster.client().backup(tmp_path / "backup")
