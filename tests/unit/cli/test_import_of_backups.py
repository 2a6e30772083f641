"""Tests of `aegis import` with backups, and of the other commands that inspect or save a running cluster's data."""

import asyncio
import io
import sys
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from aegis_replication import Sharding, sync
from aegis_replication._client.client import Client
from aegis_replication._server.offline.backup_contents import BackupKeys
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.storage.backup_file import BackupReader
from tests.support import variants
from tests.support.instance_lab import Account, Notes
from tests.support.stored_shards import KEYS

GOLDEN = Path(__file__).parents[2] / "golden"
RANGES = Sharding(strategy="range", replication_factor=1)


def contents(db):
    return {item.key: item.value for item in db.scan()}


@pytest.fixture
def backup(served, tmp_path):
    """A backup of u/1 to u/3 and v/1. Since then, u/1 and v/1 were deleted, u/2 has changed, and u/4 is new."""
    for key in ("u/1", "u/2", "u/3", "v/1"):
        served.put(key, "old")
    served.backup(tmp_path / "b.backup")
    served.batch().delete("u/1").delete("v/1").put("u/2", "new").put("u/4", "new").commit()
    return str(tmp_path / "b.backup")


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2, RANGES], indirect=True)
def test_import_restores_a_prefix_and_leaves_other_keys_alone(aegis, served, backup):
    before, equal = contents(served), served.get("u/3")

    dry = aegis("import", backup, "--prefix", "u/", "--dry-run")
    assert "would import 2 keys: 1 missing, 1 differing (to overwrite), 1 equal" in dry.err
    assert contents(served) == before

    assert "1 missing, 1 differing (overwritten), 1 equal" in aegis("import", backup, "--prefix", "u/").err
    assert contents(served) == {b"u/1": b"old", b"u/2": b"old", b"u/3": b"old", b"u/4": b"new"}
    assert served.get("u/3") == equal
    assert "imported 0 keys" in aegis("import", backup, "--prefix", "u/").err


@pytest.mark.long
@pytest.mark.parametrize("is_racing", [False, True])
def test_only_missing_keeps_existing_values(aegis, served, backup, monkeypatch, is_racing):
    with monkeypatch.context() as patch:
        if is_racing:
            patch.setattr(Client, "get", lambda *_, **__: asyncio.sleep(0))
        assert "imported 2 keys" in aegis("import", backup, "--only-missing").err

    assert [served.get(key).value for key in ("u/1", "u/2", "v/1")] == [b"old", b"new", b"old"]


@pytest.mark.long
def test_damaged_backup_or_a_bad_option_writes_nothing(aegis, served, backup):
    before = contents(served)

    assert aegis("import", backup, "--prefix", "").code == exit_codes.USAGE
    assert aegis("import", backup, "--from-line", "2").code == exit_codes.USAGE
    assert aegis("import", backup, "--prefix", "typo/").code == exit_codes.NOT_FOUND
    whole = Path(backup).read_bytes()
    Path(backup).write_bytes(b"odd".join(whole.rsplit(b"old", 1)))
    assert "damaged at byte" in aegis("import", backup).err
    assert contents(served) == before


@variants.quick("shards-2-keys0")
@pytest.mark.parametrize(("name", "keys"), [("shards-2", KEYS), ("objects-3", {b"order/1": b"paid"})])
def test_golden_backups_are_imported_from_standard_input(aegis, served, monkeypatch, name, keys):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO((GOLDEN / f"{name}.backup").read_bytes())))

    assert aegis("import", "-").code == exit_codes.OK
    assert contents(served) == keys


@pytest.mark.long
@pytest.mark.parametrize("store", ["memory", "disk"])
def test_expiry_is_kept_and_what_is_left_out_is_reported(aegis, served, tmp_path, monkeypatch, store):
    with sync.open(tmp_path / "data", store=store, machines=[Account], timeout=60) as db:
        db.put("day", "1", ttl=86_400)
        db.put("hour", "1", ttl=3_600)
        db.put("__aegis__/index/users/\0city:str\0" + "0", "ready")
        db.queue("mail", str).put("hello")
        db.instance(Account, "ada").deposit(5)
        db.crdt("visits", "PNCounter").increment()
        with db.lock("leader", ttl=60):
            db.backup(tmp_path / "b")
    later = time.time() + 7_200
    monkeypatch.setattr(time, "time", lambda: later)

    told = aegis("import", str(tmp_path / "b")).err

    for part in ("1 internal key", "1 expired key", "1 leased key", "1 instance, 1 object", "1 queued job", "indexes"):
        assert part in told
    assert [key[:13] for key in contents(served)] == [b"day", b"queues/{mail}"]
    assert 0 < served.ttl("day") <= 86_400 - 7_000


def test_backup_of_a_single_state_machine_is_refused(aegis, served, tmp_path):
    with sync.open(state_machine=Account, timeout=60) as db:
        db.backup(tmp_path / "b")

    ran = aegis("import", str(tmp_path / "b"))

    assert (ran.code, contents(served)) == (exit_codes.NOT_FOUND, {})
    assert "left out 1 instance; `aegis restore`" in ran.err


@pytest.mark.long
def test_reading_a_backup_holds_only_a_few_pieces_in_memory(served, tmp_path):
    for number in range(100):
        served.put(str(number), bytes(100_000))
    served.backup(tmp_path / "b")

    tracemalloc.start()
    with BackupReader(str(tmp_path / "b")) as reader:
        count = sum(map(len, BackupKeys(reader)))
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert (count, peak_bytes < 4_000_000) == (100, True)


@pytest.mark.long
def test_import_needs_only_the_write_role_on_the_prefix(aegis, served, backup, monkeypatch):
    root = aegis("auth", "user", "add", "root", "--role", "admin").out.strip()
    monkeypatch.setenv("AEGIS_TOKEN", root)
    token = aegis("auth", "user", "add", "u", "--role", "write", "--prefix", "u/").out.strip()
    monkeypatch.setenv("AEGIS_TOKEN", token)

    assert aegis("import", backup, "--prefix", "u/").code == exit_codes.OK
    assert aegis("export", "--prefix", "u/").code == exit_codes.OK
    assert aegis("import", backup, "--prefix", "v/").code == exit_codes.NOT_ALLOWED
    assert aegis("snapshot", "take").code == exit_codes.NOT_ALLOWED


@pytest.mark.long
def test_json_values_are_stored_as_written(aegis, served, tmp_path):
    (tmp_path / "a.jsonl").write_text('{"key": "a", "value": {"x": 1.10, "y": "é"}}\n{"key": "b", "value": 5}\n')

    assert aegis("import", str(tmp_path / "a.jsonl"), "--prefix", "a").code == exit_codes.OK
    assert contents(served) == {b"a": '{"x": 1.10, "y": "é"}'.encode()}


@variants.quick("2")
@pytest.mark.parametrize("served", [None, 2], indirect=True)
def test_kv_shows_ttls_and_counts(aegis, served):
    served.put("a/1", "v", ttl=3_600)
    served.put("b", "v")

    assert 0 < float(aegis("kv", "ttl", "a/1").out) <= 3_600
    assert aegis("kv", "ttl", "b").out == "never\n"
    assert aegis("kv", "ttl", "b", "-o", "json").json == {"key": "b", "ttl_seconds": None}
    assert aegis("kv", "ttl", "c").code == exit_codes.NOT_FOUND
    assert (aegis("kv", "count").out, aegis("kv", "count", "a/").out) == ("2\n", "1\n")


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
def test_export_counts_what_it_leaves_out(aegis, shards):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with sync.open(listen=address, machines=[Account], shards=shards, timeout=60) as db, db.lock("leader", ttl=60):
        for name in ("ada", "bob", "eve"):
            db.instance(Account, name).deposit(5)
        db.crdt("visits", "PNCounter").increment()

        assert "left out 1 leased key, 3 instances, 1 object" in aegis("export", "--endpoints", address).err


@pytest.mark.long
@pytest.mark.parametrize(
    ("store", "shards", "count"),
    [
        ("memory", None, 1),
        pytest.param("disk", None, 1, marks=pytest.mark.long),
        pytest.param("memory", 2, 3, marks=pytest.mark.long),
        pytest.param("disk", 2, 3, marks=pytest.mark.long),
    ],
)
def test_class_can_be_removed_after_every_node_has_taken_a_snapshot(aegis, tmp_path, store, shards, count):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * count + 2)]
    peers = {f"n{number}": addresses[count + number] for number in range(count)}

    def start(stack, *machines):
        options = {"peers": peers, "store": store, "shards": shards, "machines": machines, "timeout": 15}
        with ThreadPoolExecutor(count) as pool:
            opened = pool.map(lambda n, at: sync.open(tmp_path / n, node_id=n, listen=at, **options), peers, addresses)
            return [stack.enter_context(db) for db in opened]

    with ExitStack() as stack:
        db = start(stack, Account, Notes)[0]
        db.instance(Account, "ada").deposit(5)
        assert aegis("snapshot", "take", "--within", "15", "--endpoints", addresses[0]).code == exit_codes.OK
        db.delete_instance(Account, "ada")
        assert aegis("snapshot", "take", "--within", "15", "--endpoints", addresses[0]).code == exit_codes.OK

    with ExitStack() as stack:
        nodes = start(stack, Notes)
        nodes[0].put("k", "v", consistency="all")
        if count == 1:  # a new node gets the snapshot, not the entries before it
            where = {"listen": addresses[-2], "peer_listen": addresses[-1], "join": addresses[0], "timeout": 15}
            nodes.append(stack.enter_context(sync.open(tmp_path / "new", node_id="new", machines=[Notes], **where)))
            nodes[0].put("k", "v", consistency="all")
        assert {db.get("k", replica="any").value for db in nodes} == {b"v"}
        assert not any(group["repair"] for each in nodes[0].status() for group in each.report["groups"].values())


@pytest.mark.long
def test_snapshot_that_times_out_names_the_lagging_node(aegis, served, monkeypatch):
    served.put("k", "v")
    (leader,) = served.status()
    groups = {group: {**replica, "applied_index": 0} for group, replica in leader.report["groups"].items()}
    lagging = SimpleNamespace(node="slow", address=leader.address, report={**leader.report, "groups": groups})
    monkeypatch.setattr(Client, "status", lambda *_, **__: asyncio.sleep(0, [leader, lagging]))

    assert "slow isn't done" in aegis("snapshot", "take", "--within", "0.001").err
