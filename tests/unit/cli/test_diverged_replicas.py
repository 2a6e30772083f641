"""Tests of the commands that choose among replicas that differ, and that read the copies which those keep."""

from contextlib import ExitStack

import pytest

from aegis_replication import sync
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from tests.support.sqlite_clusters import compare_often
from tests.support.waiting import until

pytestmark = pytest.mark.long

NAMES = ["n1", "n2", "n3"]


@pytest.fixture
def nodes(aegis, request, tmp_path, monkeypatch, small_segments):
    """Three nodes, by name, that commands connect to, and whose "key" is "right". The parameter is their `shards`."""
    compare_often(monkeypatch)
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    monkeypatch.setenv("AEGIS_ENDPOINTS", ",".join(addresses))
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    options = {"peers": NAMES, "cluster": "orders", "shards": getattr(request, "param", None), "timeout": 60}
    with ExitStack() as stack:
        opened = {
            name: stack.enter_context(sync.open(tmp_path / name, node_id=name, listen=address, host=name, **options))
            for name, address in zip(NAMES, addresses, strict=True)
        }
        opened["n1"].put("key", "right")
        until("all have the key", lambda: values(opened) == [b"right"] * 3)
        yield opened


def on_store(db, use):
    """Call `use` on the node's own thread, with the store of its last group."""
    replicas = db.node.groups.replicas
    return db._thread.call_function(lambda: (rows := replicas[max(replicas)].commands.parts.rows) and use(rows.store))


def values(nodes):
    return [on_store(db, lambda store: (store.get(b"key") or [None])[0]) for db in nodes.values()]


def damage(db, value):
    on_store(db, lambda store: store.put(b"key", (value, *store.get(b"key")[1:])))


def outvote(nodes, directory):
    """Damage n3, and return the copy that it has kept."""
    damage(nodes["n3"], b"wrong")
    until("n3 is repaired", lambda: values(nodes) == [b"right"] * 3)
    [copy] = directory.glob("n3/snapshots/outvoted-*-first")
    return str(copy)


@pytest.mark.parametrize("nodes", [None, 1], indirect=True)
def test_only_an_admin_chooses_the_right_copy(aegis, nodes, monkeypatch):
    admin, writer = nodes["n1"].add_user("root", "admin"), nodes["n1"].add_user("shop", "write")
    shard = ["--shard", str(nodes["n1"].shard_of("key"))] if nodes["n1"].node.groups.is_sharded else []
    monkeypatch.setenv("AEGIS_TOKEN", admin)
    assert aegis("cluster", "choose-copy", "n2", *shard).code == exit_codes.CONFLICT
    damage(nodes["n1"], b"one")
    damage(nodes["n3"], b"three")
    until("the alarm", lambda: " ".join(["choose-copy NODE", *shard]) in str(aegis("status", "-o", "json").json))

    monkeypatch.setenv("AEGIS_TOKEN", writer)
    assert aegis("cluster", "choose-copy", "n1", *shard).code == exit_codes.NOT_ALLOWED
    monkeypatch.setenv("AEGIS_TOKEN", admin)
    assert aegis("cluster", "choose-copy", "n9", *shard).code == exit_codes.NOT_FOUND
    assert values(nodes) == [b"one", b"right", b"three"]

    assert aegis("cluster", "choose-copy", "n2", *shard, "-o", "json").json == {"leader": "n2"}
    until("all are right", lambda: values(nodes) == [b"right"] * 3)


def test_kept_copy_of_keys_is_restored_as_a_separate_cluster(aegis, nodes, tmp_path):
    copy = outvote(nodes, tmp_path)

    ran = aegis("restore", copy, "--data", str(tmp_path / "r1"), "--name", "r1", "--cluster", "inspection")

    assert ran.code == exit_codes.OK, ran.err
    with sync.open(tmp_path / "r1", node_id="r1", timeout=60) as db:
        assert db.get("key").value == b"wrong"


@pytest.mark.parametrize("nodes", [None, 1], indirect=True)
def test_kept_copy_of_keys_is_compared_and_imported(aegis, nodes, tmp_path):
    copy = outvote(nodes, tmp_path)

    assert "0 missing, 1 differing" in aegis("import", copy, "--dry-run").err
    if "outvoted-1" not in copy:
        assert "one shard's copy" in aegis("import", copy).err
    assert aegis("import", copy, *["--other-cluster"] * ("outvoted-1" not in copy)).code == exit_codes.OK
    assert nodes["n1"].get("key").value == b"wrong"


@pytest.mark.parametrize("nodes", [1], indirect=True)
def test_restore_refuses_the_kept_copy_of_a_shard(aegis, nodes, tmp_path):
    copy = outvote(nodes, tmp_path)

    ran = aegis("restore", copy, "--data", str(tmp_path / "r1"), "--name", "r1", "--cluster", "inspection")

    assert (ran.code, "aegis import" in ran.err) == (exit_codes.USAGE, True), ran.err
    assert not (tmp_path / "r1").exists()
