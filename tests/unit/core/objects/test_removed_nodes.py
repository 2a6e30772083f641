"""Tests of CRDT objects around a node that is slow or unreachable at its removal, and may keep running or return."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._core.objects.store import ObjectLimits
from tests.support.object_clusters import on_nodes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401


def cart_on(cluster, node, name="cart"):
    return cluster.client().crdt(name, "ORSet", node=node)


async def lose(cluster, node):
    """Remove `node` while it is down."""
    await cluster.kill(node)
    cluster.heal()
    await cluster.client().remove_node(node)


@on_nodes()
async def test_copy_from_a_returning_node_revives_nothing_of_a_deleted_object(cluster):
    await cart_on(cluster, "n3").add("deleted", consistency="all")
    cluster.partition(["n3"])
    await cart_on(cluster, "n3").add("late")
    await lose(cluster, "n3")
    await cart_on(cluster, "n1").delete_object(consistency="all")
    visits = cluster.counter("n1")
    for _ in range(ObjectLimits().many_changes // 100 + 1):  # so that n3 catches up by a copy
        await asyncio.gather(*[visits.increment() for _ in range(100)])
    await asyncio.sleep(2)

    await cluster.start("n3")
    await cluster.client().add_node("n3", "n3.invalid:1")
    await asyncio.sleep(3)

    assert [await cart_on(cluster, node).value(consistency="all") for node in cluster.nodes] == [{"late"}] * 3


@on_nodes()
async def test_export_of_a_lost_node_is_imported_although_one_of_its_objects_was_deleted(cluster):
    await cart_on(cluster, "n3", "ada").add("tea", consistency="all")
    cluster.partition(["n3"])
    await cart_on(cluster, "n3", "bob").add("milk")
    await cart_on(cluster, "n1", "ada").delete_object()
    export = await cluster.client().export_crdts(node="n3", consistency="one")
    await lose(cluster, "n3")
    await asyncio.sleep(3)

    await cluster.client().import_crdts(export, node="n1")

    assert [await cart_on(cluster, "n2", name).value(consistency="all") for name in ("ada", "bob")] == [set(), {"milk"}]


@on_nodes(2)
async def test_deleted_objects_stay_only_for_the_last_three_lost_nodes(cluster):
    lost = []
    for _ in range(4):
        lost.append(node := await cluster.add_node())
        await cart_on(cluster, node, node).add("tea", consistency="all")
        await lose(cluster, node)
        await cart_on(cluster, "n1", node).delete_object()
        await asyncio.sleep(2)

    for member in cluster.nodes.values():
        assert {name for name, _ in member.groups.objects.store.deleted} == {*lost[-3:]}


@pytest.mark.parametrize(("given", "expected"), [(("n1", "n2", "n3"), 2), (("n1",), 1), (("n1", "alias"), 1)], ids=str)
@on_nodes()
async def test_client_leaves_a_removed_node_unless_it_was_given_no_other(cluster, given, expected):
    await cluster.counter("n2").increment(consistency="all")
    await asyncio.sleep(2)  # until n1 has recorded that its first copy is complete
    await lose(cluster, "n1")
    await cluster.counter("n2").increment(consistency="all")
    await asyncio.sleep(15)  # until the leader has stopped telling n1 of its removal
    await cluster.start("n1")
    await asyncio.sleep(3)
    cluster._local_ports["alias"] = cluster._local_ports["n1"]
    db = cluster.client_of(*given)
    db._exchange.endpoints[:] = dict.fromkeys([*given, "n2", "n3"])  # as if it had discovered the others
    visits = db.crdt("visits", "PNCounter")

    for _ in range(4):  # the first passes try the given addresses, and connect to the discovered nodes
        await visits.value()
        await asyncio.sleep(6)

    assert await visits.value() == expected


@on_nodes(4)
async def test_client_stays_with_an_isolated_member_that_a_former_member_once_refused(cluster):
    db = cluster.client_of("n1", "n2")
    await cluster.counter("n1").increment(consistency="all")
    cluster.partition(["n4"])
    await asyncio.sleep(5)
    await db.remove_node("n4")
    await asyncio.sleep(30)  # until the leader has stopped telling n4 of its removal
    cluster.heal()
    await asyncio.sleep(3)
    await cluster.kill("n3")
    await db.remove_node("n3")
    await db.add_node("n4", "n4.invalid:1")
    await asyncio.sleep(30)
    assert [*cluster.nodes["n4"].status_report().refused_by] == ["n3"]
    cluster.partition(["n4"])
    visits = cluster.client_of("n4", "n1").crdt("visits", "PNCounter")

    for _ in range(3):
        await asyncio.sleep(6)
        await visits.increment()

    assert await cluster.counter("n4").value() == 4


@on_nodes()
async def test_node_whose_flushes_take_seconds_can_be_removed_during_updates(cluster, monkeypatch):
    await cluster.client().transfer_leader("n1")
    visits = cluster.counter("n1")
    await visits.increment(consistency="all")
    slow = cluster.nodes["n3"].groups.objects.log
    on_persisted = slow.on_persisted

    def report_late(number):
        asyncio.get_running_loop().call_later(1.5, on_persisted, number)

    async def count_visits():
        while True:
            await visits.increment()
            await asyncio.sleep(0.1)

    monkeypatch.setattr(slow, "on_persisted", report_late)
    load = asyncio.create_task(count_visits())
    await asyncio.sleep(2)

    await cluster.client().remove_node("n3", timeout=30)
    load.cancel()

    assert await cluster.members() == {"n1", "n2"}


async def restart_as_outsider(cluster):
    """Remove n1 while it is down, and start it again. It has counted 1, and the members 2."""
    await cluster.counter("n2").increment(consistency="all")
    await asyncio.sleep(2)
    await lose(cluster, "n1")
    await cluster.counter("n2").increment(consistency="all")
    await asyncio.sleep(15)
    await cluster.start("n1")
    await asyncio.sleep(3)


@pytest.mark.long
@on_nodes()
async def test_first_read_of_a_new_client_skips_a_removed_node(cluster):
    await restart_as_outsider(cluster)

    assert await cluster.client_of("n1", "n2").crdt("visits", "PNCounter").value() == 2


@pytest.mark.long
@on_nodes()
async def test_client_leaves_a_removed_node_once_one_of_its_addresses_leads_to_a_member(cluster):
    await restart_as_outsider(cluster)
    cluster._local_ports["alias"] = cluster._local_ports["n1"]
    db = cluster.client_of("n1", "alias")
    assert await db.crdt("visits", "PNCounter").value() == 1

    cluster._local_ports["alias"] = cluster._local_ports["n2"]
    for link in [*db._exchange.links.all()]:
        if link.address == "alias":
            db._exchange.links.drop(link, "the proxy has restarted")
    for _ in range(3):
        await asyncio.sleep(6)
        await db.crdt("visits", "PNCounter").value()

    assert await db.crdt("visits", "PNCounter").value() == 2


@pytest.mark.long
@on_nodes()
async def test_node_that_is_added_again_without_a_restart_is_ready_only_with_the_updates_that_it_missed(cluster):
    await cluster.counter("n1").increment(consistency="all")
    await asyncio.sleep(2)
    assert not cluster.signals("n3")[0]
    await cluster.client().remove_node("n3")
    await asyncio.sleep(15)
    cluster.starved = {"n3"}
    await cluster.counter("n1").increment()

    await cluster.client().add_node("n3", "n3.invalid:1")
    await asyncio.sleep(2)
    assert cluster.signals("n3")[0]
    cluster.starved = set()
    await asyncio.sleep(5)

    assert (cluster.signals("n3")[0], await cluster.counter("n3").value()) == (False, 2)


async def count_in_new_processes(cluster, node, times):
    """Increment the counter in `times` processes of `node`, whose totals the collector then adds up."""
    for _ in range(times):
        await cluster.counter(node).increment()
        await asyncio.sleep(1)
        await cluster.restart(node)
        await asyncio.sleep(3)
    await asyncio.sleep(10)


async def assert_refused(cluster, node):
    await cluster.start(node)
    with pytest.raises(aegis.Refused, match="or miscount"):
        await cluster.client().add_node(node, f"{node}.invalid:1", timeout=10)


@pytest.mark.long
@on_nodes(4)
async def test_lost_node_that_may_be_the_only_heir_of_a_handover_is_refused_after_a_sum(cluster):
    await cluster.counter("n4").increment(consistency="all")
    cluster.starved = {"n1", "n2"}
    await cluster.counter("n4").increment(10)
    await cluster.ask_leader_to_remove("n4")
    await cluster.kill("n4")
    await lose(cluster, "n3")
    cluster.starved = set()
    await count_in_new_processes(cluster, "n2", 2)

    await assert_refused(cluster, "n3")


@pytest.mark.long
@on_nodes()
async def test_lost_collector_is_refused_after_a_sum(cluster):
    await count_in_new_processes(cluster, "n3", 3)
    await lose(cluster, "n1")
    await count_in_new_processes(cluster, "n3", 2)

    await assert_refused(cluster, "n1")


@pytest.mark.long
@on_nodes()
async def test_other_lost_node_returns_after_a_sum_and_its_late_increment_counts_once(cluster):
    await cluster.counter("n3").increment(consistency="all")
    cluster.partition(["n3"])
    await cluster.counter("n3").increment(10)
    await lose(cluster, "n3")
    await count_in_new_processes(cluster, "n2", 3)

    await cluster.start("n3")
    await cluster.client().add_node("n3", "n3.invalid:1")
    await asyncio.sleep(3)

    assert await cluster.values() == {14}
