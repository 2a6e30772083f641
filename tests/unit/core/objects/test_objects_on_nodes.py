"""Tests of objects on real in-process nodes that also store keys."""

import asyncio
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import crdt, errors, sync
from aegis_replication._base.ids import OWN_GROUP
from aegis_replication._client.objects import transfers
from aegis_replication._core.auth.permissions import Permissions
from aegis_replication._core.auth.rights import Rights
from aegis_replication._core.auth.rules import Role
from aegis_replication._core.consensus.peer_info import HAS_OBJECTS
from aegis_replication._core.objects.requests import Export, Leave, Listing, Open, Query, Update, Wait
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import SetNodeState
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication.cli.crdt import _compare_copies
from aegis_replication.cli.exit_codes import NotFound
from aegis_replication.cli.main import main
from aegis_replication.crdt import ORSet, PNCounter
from tests.fuzz.object_samples import CALLS

HUNG = 60.0
GOLDEN = Path(__file__).parents[3] / "golden" / "objects-1"
pytestmark = pytest.mark.usefixtures("small_segments")


async def test_object_log_does_not_affect_node_status_or_leadership():
    async with aegis.open(None, node_id="n1", peers=["n1", "n2", "n3"], cluster="unstarted", timeout=HUNG) as db:
        node = db.node
        for peer in "n2", "n3":  # they have answered once, and left before an election
            node.groups.bootstrap_guard.record_peer_log(peer, False)
        before = node.groups.peer_info

        await db.crdt("visits", PNCounter).increment()

        assert node.groups.peer_info == msgspec.structs.replace(before, features=before.features | HAS_OBJECTS)
        assert not node.is_leader
        assert [*node.status()["groups"]] == ["1"]
        assert not any(str(OWN_GROUP) in figure.labels for figure in node_metrics(node))
        figures = {figure.name: figure.value for figure in node_metrics(node)}
        assert figures["aegis_objects"] == 1
        assert figures["aegis_object_changes"] > 0
        assert await node.drain(timeout=HUNG)


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_node_started_without_majority_serves_objects(tmp_path, shards):
    async with aegis.LocalCluster(3, directory=tmp_path, shards=shards, timeout=HUNG) as cluster:
        db = cluster.client()
        visits = db.crdt("visits", PNCounter)
        await db.put("visits", "a key of the same name")
        assert await visits.value(consistency="all") == 0
        assert {node.storage.identity.format_version for node in cluster.nodes.values()} == {3 if shards else 1}
        await visits.increment(consistency="all")
        for name in ("n1", "n2", "n3"):
            await cluster.kill(name)

        node = await cluster.start("n2")
        await visits.increment()
        await cluster.start("n1")
        await cluster.start("n3")

        assert (await db.get("visits")).value == b"a key of the same name"
        assert await db.crdt("visits", PNCounter, node=await cluster.add_node()).value() == 2
        assert (node.storage.identity.format_version, node.storage.identity.is_sharded) == (4, bool(shards))
        assert str(OWN_GROUP) not in node.status()["groups"]


def test_objects_work_through_sync_client():
    with sync.open(None, timeout=HUNG) as db:
        tags = db.crdt("users", crdt.ORMap).at("ann", ORSet)
        values = tags.changes()
        assert next(values) == set()

        tags.add("new", consistency="all")

        assert next(values) == {"new"}
        assert db.crdts() == [("users", "ORMap")]


def test_crdt_modules_are_not_imported_when_unused():
    code = (
        "import sys; from aegis_replication import sync\n"
        "with sync.open(None, timeout=60) as db: db.put('k', 'v')\n"
        "assert not [name for name in sys.modules if 'replication.crdt' in name or 'replication.objects' in name]"
    )

    subprocess.run([sys.executable, "-c", code], check=True)


async def test_golden_objects_load_and_pass_offline_verification(tmp_path, capfd):
    """The directory holds the samples twice: in a snapshot, and in the log behind it."""
    data = shutil.copytree(GOLDEN, tmp_path / "data")

    async with aegis.open(data, timeout=HUNG) as db, aegis.open(None, timeout=HUNG) as new:
        await new.import_crdts((GOLDEN.parent / "export-1.objects").read_bytes())
        for name, calls in CALLS.items():
            alone = getattr(crdt, name)("alone")
            for method, *args in calls:
                getattr(alone, method)(*args)
            assert [await db.crdt(f"{at}/{name}", name).value() for at in ("snapshot", "log")] == [alone.value()] * 2
            assert await new.crdt(f"log/{name}", name).value() == alone.value()

    (snapshot,) = (data / "snapshots").glob(f"{OWN_GROUP}-*")
    assert main(["wal", "verify", str(data)]) == 0
    assert main(["snapshot", "inspect", str(snapshot), "-o", "json"]) == 0
    assert '"machine": "objects"' in capfd.readouterr().out


@pytest.mark.parametrize("name", ["r1", "w1", "x", ""])
def test_object_access_needs_same_roles_as_key_of_that_name(name):
    rights = Rights("shop", [Role("read", b"r"), Role("write", b"w")])

    def allowed(kind, *requests):
        check = Permissions(has_keys=True, is_sharded=True).check
        return {check(rights, kind, msgspec.msgpack.encode(each)) is None for each in requests}

    reads = Query(name, "GSet", b"", {}), Wait(name, "GSet", "changed", "one", {}, 0), Listing(name)
    assert allowed(wire.OBJECT_UPDATE, Open(name), Update(name, "GSet", b"", {}, b"", 1, 1)) == {name == "w1"}
    assert allowed(wire.OBJECT_QUERY, *reads) == {name in ("r1", "w1")}
    assert allowed(wire.OBJECT_UPDATE, Leave(name)) | allowed(wire.OBJECT_QUERY, Export(name, 1, 0)) == {False}


async def test_node_removal_waits_until_a_peer_has_its_crdt_changes():
    async with aegis.LocalCluster(3, timeout=HUNG) as cluster:
        db = cluster.client()
        await db.transfer_leader("n1")
        cluster.partition(["n1", "n2"], ["n3"])
        await db.crdt("visits", PNCounter, node="n3").increment()

        with pytest.raises(errors.ChangeRefused, match="aegis crdt export"):
            await db.remove_node("n3", timeout=1.0)
        with pytest.raises(errors.Unavailable, match="being removed"):
            await db.crdt("visits", PNCounter, node="n3").increment(timeout=0.3)
        cluster.heal()
        await db.remove_node("n3")

        assert await db.crdt("visits", PNCounter, node="n1").value() == 1


async def until_leaving(node, why):
    """Wait until a node knows that it is leaving, and why."""
    async with asyncio.timeout(HUNG):
        while why not in node.groups.departure():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.mark.long
@pytest.mark.parametrize("is_dry_run", [False, True])
async def test_decommissioning_first_hands_over_the_crdt_changes(is_dry_run):
    async with aegis.LocalCluster(4, shards=1, timeout=HUNG) as cluster:
        db = cluster.client()
        await db.crdt("visits", PNCounter, node="n3").increment()

        with (
            patch.object(transfers, "hand_over_objects", side_effect=errors.ChangeRefused("no peer has them")),
            nullcontext() if is_dry_run else pytest.raises(errors.ChangeRefused, match="no peer has them"),
        ):
            await db.manage(SetNodeState("n3", "leaving", is_dry_run=is_dry_run))

        assert not cluster.nodes["n3"].groups.departure()


@pytest.mark.long
async def test_node_removed_while_down_rejects_updates_but_allows_export(tmp_path):
    async with aegis.LocalCluster(3, directory=tmp_path, timeout=HUNG) as cluster:
        db = cluster.client()
        await db.put("bootstrapped", "yes", consistency="all")
        await db.transfer_leader("n1")
        cluster.partition(["n1", "n2"], ["n3"])
        await db.crdt("visits", PNCounter, node="n3").increment()
        await cluster.kill("n3")
        await db.remove_node("n3")
        cluster.heal()

        await until_leaving(await cluster.start("n3"), "refuse")

        with pytest.raises(errors.Unavailable, match="its peers refuse it"):
            await db.crdt("visits", PNCounter, node="n3").increment(timeout=0.3)
        await db.import_crdts(await db.export_crdts(node="n3", consistency="one"))
        assert await db.crdt("visits", PNCounter, node="n2").value() == 1


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
async def test_node_detects_its_own_replacement_or_decommissioning(shards):
    async with aegis.LocalCluster(4, shards=shards, timeout=HUNG) as cluster:
        db = cluster.client()
        await db.crdt("visits", PNCounter, node="n3").increment()

        await (db.manage(SetNodeState("n3", "leaving")) if shards else db.replace_node("n3", "n5", "n5:1", wait=False))

        await until_leaving(cluster.nodes["n3"], "decommissioned" if shards else "replaced")
        assert await db.crdt("visits", PNCounter, node="n1").value() == 1


async def test_show_fails_with_the_reason_if_no_copy_is_readable(monkeypatch):
    monkeypatch.setattr("aegis_replication._core.objects.service.clients._RESULT_BYTES_MAX", 50)
    async with aegis.LocalCluster(1, timeout=HUNG) as cluster:
        await cluster.client().crdt("large", "ORSet").add("x" * 100)

        with pytest.raises(errors.AegisError, match="the value of object 'large'"):
            await _compare_copies(SimpleNamespace(connect=cluster.client, request_seconds=HUNG), "large")


@pytest.mark.long
async def test_show_names_the_nodes_that_did_not_answer():
    async with aegis.LocalCluster(3, timeout=HUNG) as cluster:
        target = SimpleNamespace(connect=cluster.client, request_seconds=HUNG)
        await cluster.client().put("bootstrapped", "yes", consistency="all")
        await cluster.client().crdt("visits", PNCounter).increment(consistency="all")
        await cluster.kill("n3")

        rows = await _compare_copies(target, "visits")

        assert [(row["value"], bool(row["error"])) for row in rows] == [(1, False), (1, False), (None, True)]
        with pytest.raises(NotFound, match="no answer from n3"):
            await _compare_copies(target, "other")
