"""Tests that `aegis import` restores expiry times, and doesn't harm locks, queues and indexes that are in use."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID

import msgspec
import pytest

from aegis_replication import (
    Compacted,
    Index,
    IndexNotReady,
    IndexReport,
    InvalidValue,
    Sharding,
    Unavailable,
    UniqueViolation,
    sync,
)
from aegis_replication._client.collections.indexes import maintenance, marked
from aegis_replication._client.coordination.lease_requests import is_tracking
from aegis_replication._tools.demo.progress import Progress
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.cli import exit_codes
from aegis_replication.cli.importing import importer, index_search
from aegis_replication.cli.importing.indexes import IndexImport
from aegis_replication.cli.importing.queues import QueueImport
from aegis_replication.cli.importing.records import is_same_record
from aegis_replication.cli.target import Target
from aegis_replication.state_machine.index_commands import MARKED, SEALED, TOKEN_BYTES, is_status_key, state_of
from aegis_replication.state_machine.index_commands import ROOT as INDEX_ROOT
from tests.support import variants
from tests.support.unregistered_indexes import without_registration

pytestmark = pytest.mark.usefixtures("small_segments")

RANGES = Sharding(strategy="range", replication_factor=1)
CLUSTERS = [
    pytest.param(("memory", None), id="memory"),
    pytest.param(("memory", 2), id="memory-hash", marks=pytest.mark.long),
    pytest.param(("disk", None), id="disk", marks=pytest.mark.long),
    pytest.param(("disk", RANGES), id="disk-range", marks=pytest.mark.long),
]
on_all_clusters = pytest.mark.parametrize("db", CLUSTERS, indirect=True)
from_both_sources = pytest.mark.parametrize("save", ["backup", "export"], indirect=True)
with_and_without_shards = pytest.mark.parametrize("db", [("memory", None), ("memory", 2)], indirect=True)
with_unregistered_indexes = pytest.mark.parametrize("registration", [False], ids=["old"], indirect=True)
with_both_kinds_of_index = pytest.mark.parametrize(
    "registration", [True, pytest.param(False, marks=pytest.mark.long)], ids=["new", "old"], indirect=True
)

MARKS_NOTE = "until the background repair or build_indexes() has run"


@dataclass
class User:
    email: str | None
    city: str = "York"


@pytest.fixture
def registration(request):
    """Whether builds register their indexes."""
    is_registered = getattr(request, "param", True)
    with nullcontext() if is_registered else without_registration():
        yield is_registered


@pytest.fixture(autouse=True)
def no_background_repair(monkeypatch):
    """Leave the indexes as the import has left them. A repair would run at any time, in the node's thread."""
    monkeypatch.setattr(maintenance, "clean_in_background", lambda *_: None)


@pytest.fixture
def db(aegis, request, monkeypatch, tmp_path, registration):
    """A node of the cluster "orders" that commands connect to. The parameter is its store and its `shards`."""
    (store, shards), address = getattr(request, "param", ("memory", None)), f"127.0.0.1:{free_ports(1)[0]}"
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    where = tmp_path / "data" if store == "disk" else None
    options = {"listen": address, "cluster": "orders", "store": store, "shards": shards, "timeout": 60}
    with sync.open(where, **options) as database:
        yield database


@pytest.fixture
def save(aegis, db, request, tmp_path):
    """A function that saves the data with the command in the parameter, and returns a function that imports it."""
    command = getattr(request, "param", "backup")
    file = str(tmp_path / ("all.backup" if command == "backup" else "all.jsonl"))

    def undo(*options, code=exit_codes.OK):
        ran = aegis("import", file, *options)
        assert ran.code == code, ran.err
        return ran.err

    def save():
        assert aegis(command, file).code == exit_codes.OK
        return undo

    return save


def before_first_call(monkeypatch, owner, name, action):
    """Run the blocking `action` before the first call of an async method, as a concurrent application could."""
    method, pending = getattr(owner, name), [action]

    async def wrapper(*given, **options):
        while pending:
            pending.pop()()
        return await method(*given, **options)

    monkeypatch.setattr(owner, name, wrapper)


# --- the origin ---


@pytest.mark.long
@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
def test_import_names_the_cluster_and_time_of_a_backup(aegis, db, tmp_path):
    db.put("k", "v")
    head = db.backup(tmp_path / "b")

    told = aegis("import", str(tmp_path / "b")).err

    taken = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(head.taken_unix_ms // 1000))
    assert f"a backup of cluster orders, taken at {taken}" in told
    assert "another cluster" not in told


@pytest.mark.long
def test_cluster_is_the_same_after_it_has_enabled_shards(aegis, db, save):
    db.put("k", "v")
    undo = save()

    assert aegis("shard", "enable", "--yes").code == exit_codes.OK

    assert "another cluster" not in undo()


@pytest.mark.long
@pytest.mark.parametrize(("name", "said"), [("staging", "target is orders"), ("orders", "recovered orders")])
def test_backup_of_another_cluster_is_imported_into_an_empty_one(aegis, db, tmp_path, name, said):
    with sync.open(cluster=name, timeout=60) as other:
        other.put("k", "v")
        other.backup(tmp_path / "b")

    for ran in (aegis("import", str(tmp_path / "b"), *options) for options in (["--dry-run"], [])):
        assert (ran.code, "from another cluster" in ran.err, said in ran.err) == (exit_codes.OK, True, True)
    assert db.get("k").value == b"v"


@pytest.mark.parametrize("held", ["key", "object"])
def test_backup_of_another_cluster_needs_a_flag_if_the_target_holds_data(aegis, db, tmp_path, held):
    with sync.open(cluster="staging", timeout=60) as other:
        other.put("k", "test")
        other.backup(backup := str(tmp_path / "b"))
    if held == "key":
        db.put("own", "")
    else:
        db.crdt("visits", "GCounter").increment()

    assert "will need --other-cluster" in aegis("import", backup, "--dry-run").err
    refused = aegis("import", backup)
    assert (refused.code, "add --other-cluster" in refused.err, db.get("k")) == (exit_codes.USAGE, True, None)
    assert aegis("import", backup, "--other-cluster").code == exit_codes.OK
    assert db.get("k").value == b"test"


def test_restored_cluster_accepts_only_the_backups_that_precede_its_restore(aegis, tmp_path):
    with sync.open(cluster="staging", timeout=60) as source:
        source.put("k", "v")
        source.backup(tmp_path / "before")
        sync.restore(tmp_path / "before", tmp_path / "copy", cluster="copy")
        with sync.open(tmp_path / "copy", listen=(address := f"127.0.0.1:{free_ports(1)[0]}"), timeout=60):
            source.backup(tmp_path / "after")

            codes = [aegis("import", str(tmp_path / name), "--endpoints", address).code for name in ("before", "after")]

    assert codes == [exit_codes.OK, exit_codes.USAGE]


# --- expiry ---


@pytest.mark.long
@on_all_clusters
@from_both_sources
def test_import_undoes_a_wrong_ttl_or_lease(db, save):
    ttls = {"gained": None, "leased": None, "lost": 9e4, "longer": 9e4, "shorter": 9e4, "same": 9e4, "plain": None}
    for key, ttl in ttls.items():
        db.put(key, "v", ttl=ttl)
    undo = save()
    for key, ttl in {"gained": 600, "lost": None, "longer": 9e5, "shorter": 600}.items():
        db.touch(key, ttl)

    with db.lease(600) as lease:
        db.put("leased", "v", lease=lease)
        assert "0 missing, 5 differing (to overwrite), 2 equal" in undo("--dry-run")
        assert "0 missing, 5 differing (kept), 2 equal" in undo("--only-missing")
        assert db.ttl("gained") <= 600
        undo()

    assert {key: db.ttl(key) for key in ttls} == pytest.approx({key: ttl or inf for key, ttl in ttls.items()}, rel=0.1)


@pytest.mark.long
@from_both_sources
def test_key_that_has_outlived_its_saved_expiry_is_reported_but_not_deleted(db, save, monkeypatch):
    for key in ("persisted", "renewed", "gone", "same"):
        db.put(key, "v", ttl=600)
    db.put("plain", "v")
    undo = save()
    db.touch("persisted", None)
    db.touch("renewed", 9e4)
    db.delete("gone")
    before, later = db.get_many(["persisted", "renewed", "gone"]), time.time() + 700
    monkeypatch.setattr(importer, "time", SimpleNamespace(time=lambda: later))

    told = undo()

    assert "left out 4 expired keys" in told
    assert "2 keys expired by now according to the input" in told
    assert ("'persisted'" in told, "'renewed'" in told) == (True, True)
    assert db.get_many(["persisted", "renewed", "gone"]) == before


@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
def test_key_that_has_lost_its_lease_is_reported_but_not_deleted(db, save):
    with db.lease(600) as lease, db.lease(600) as other:
        for key in ("persisted", "timed", "same", "moved", "gone"):
            db.put(key, "v", lease=lease)
        db.put("plain", "v")
        undo = save()
        db.put("persisted", "v")
        db.put("timed", "v", ttl=9e4)
        db.put("moved", "v", lease=other)
        db.delete("gone")
        before = list(db.scan())

        told = undo()

        assert list(db.scan()) == before
    assert "left out 5 leased keys" in told
    assert "2 keys leased in the backup, but without a lease" in told
    assert ("'persisted'" in told, "'timed'" in told) == (True, True)


@pytest.mark.long
def test_import_does_not_turn_on_tracking(db, save):
    async def tracks(client):
        return await is_tracking(await client._topology("test"))

    db.put("k", "v")

    save()()

    assert not Target(endpoints=os.environ["AEGIS_ENDPOINTS"]).call(tracks)


# --- locks and internal keys ---


@pytest.mark.long
@pytest.mark.parametrize("root", ["locks", "shop/mutexes"])
@pytest.mark.parametrize("slots", [1, 3])
@from_both_sources
def test_import_does_not_resize_a_semaphore(db, save, root, slots):
    with db.semaphore("exports", 2, root=root):
        db.put("k", "v")
        undo = save()
    db.delete(f"{root}/{{exports}}/slots")

    with db.semaphore("exports", slots, root=root):
        before = list(db.scan(prefix=root))
        assert "1 lock key" in undo()
        assert list(db.scan(prefix=root)) == before


@pytest.mark.long
@pytest.mark.parametrize("root", ["locks", "shop/mutexes"])
def test_import_does_not_bring_back_the_slots_of_an_idle_semaphore(db, save, root):
    with db.semaphore("exports", 2, root=root):
        db.put("k", "v")
        undo = save()
    db.delete(f"{root}/{{exports}}/slots")

    undo()

    assert db.count(prefix=root) == 0


def test_dumped_holder_key_neither_ends_nor_takes_a_lock(aegis, db, tmp_path):
    keys = ["locks/{held}/holder/0", "locks/{free}/holder/0", "own/{held}/holder/0"]
    (tmp_path / "dump.csv").write_text("key,value\n" + "".join(f"{key},\n" for key in keys))

    with db.lock("held", ttl=600), db.lock("held", ttl=600, root="own"):
        before = list(db.scan())
        assert "left out 3 lock keys" in aegis("import", str(tmp_path / "dump.csv")).err
        assert list(db.scan()) == before


@variants.quick("backup")
@from_both_sources
def test_application_keys_that_resemble_those_of_locks_and_queues_are_imported(db, save):
    saved = {b"lot/{a}/slots": b"12", b"lot/{a}/holder/1": b"ada", b"lot/{a}/job/1": b"wash", b"lot/{a}/id/1": b""}
    for key, value in saved.items():
        db.put(key, value)
    undo = save()
    db.delete_range(prefix="lot/")
    db.put("lot/{a}/job/1", "wrong")

    undo()

    assert {item.key: item.value for item in db.scan()} == saved


@pytest.mark.long
@from_both_sources
def test_internal_keys_are_left_out(db, save):
    db.put("k", "v")
    db.put(epoch := "__aegis__/{xa}/orders/epoch", "old")
    undo = save()
    db.put(epoch, "new")

    assert "left out 1 internal key" in undo()
    assert db.get(epoch).value == b"new"


# --- queues ---


def drain(queue):
    """Acknowledge all available jobs, and return their sorted values."""
    values = []
    while job := queue.get(timeout=0):
        values.append(job.value)
        job.ack()
    return sorted(values)


@pytest.mark.long
@pytest.mark.parametrize(("root", "has_ids"), [("queues", False), ("shop/work", True)])
@on_all_clusters
@from_both_sources
def test_import_leaves_jobs_alone_in_every_state(db, save, root, has_ids):
    mail, once = (db.queue("mail", str, visibility=600, attempts=attempts, root=root) for attempts in (5, 1))
    for name in ("revived", "claimed", "retried", "dead", "waiting"):
        mail.put(name, id=name if has_ids else None)
    (revived := once.get(timeout=60)).retry()
    undo = save()
    claimed = mail.get(timeout=60)
    mail.get(timeout=60).retry(delay=600)
    once.get(timeout=60).retry()
    mail.retry_dead(revived.id)
    before = list(db.scan())

    for options in ([], ["--only-missing"], ["--dry-run"]):
        assert "left out 5 existing jobs" in undo("--prefix", root, *options)

    assert list(db.scan()) == before
    claimed.ack()


@pytest.mark.parametrize("purged", ["", "job/", "id/"])
@pytest.mark.parametrize("root", ["queues", pytest.param("shop/work", marks=pytest.mark.long)])
@pytest.mark.parametrize("db", [CLUSTERS[1], CLUSTERS[3]], indirect=True)
@from_both_sources
def test_purged_jobs_come_back_whole(db, save, root, purged):
    mail = db.queue("mail", str, visibility=600, attempts=2, root=root)
    mail.put("dead", id="ada")
    for _ in range(2):
        mail.get(timeout=60).retry(delay=0)
    mail.put("ada", id="ada")
    mail.put("bob")
    undo = save()
    db.delete_range(prefix=f"{root}/{{mail}}/{purged}")
    before = list(db.scan())

    undo("--dry-run")
    assert list(db.scan()) == before
    undo()
    undo()

    assert mail.put("twice", id="ada") is None
    assert (drain(mail), [letter.value for letter in mail.dead_letters()]) == (["ada", "bob"], ["dead"])
    assert mail.put("again", id="ada") == "ada"


@pytest.mark.long
def test_job_that_was_claimed_in_the_backup_gets_its_attempt_back(db, save):
    mail = db.queue("mail", str, visibility=600, attempts=2)
    mail.put("ada")
    mail.get(timeout=60).retry(delay=0)
    mail.get(timeout=60)
    undo = save()
    db.delete_range(prefix="queues/")

    assert "1 queued job: any that have run since will run again" in undo()
    assert mail.get(timeout=0).attempt == 2


@pytest.mark.long
def test_id_that_a_producer_uses_during_the_import_is_not_queued_twice(db, save, monkeypatch):
    async def read_then_produce(queue):
        await read(queue)
        mail.put("new", id="ada")

    mail, read = db.queue("mail", str), QueueImport._read
    mail.put("old", id="ada")
    undo = save()
    db.delete_range(prefix="queues/")
    monkeypatch.setattr(QueueImport, "_read", read_then_produce)

    undo()

    assert drain(mail) == ["new"]


# --- indexes ---


@pytest.fixture
def users(db):
    """An indexed collection in which the users a to d have their key as their e-mail address."""
    collection = db.collection("users/", User, indexes=[Index("email", unique=True), Index("city")])
    collection.build_indexes()
    for key in "abcd":
        collection.put(key, User(key))
    return collection


def owners(users, emails="abcd"):
    """Return the key of the record that a lookup finds for each address, or "-"."""
    return "".join(next((entry.key for entry in users.find(email=email).items), "-") for email in emails)


@pytest.mark.long
@on_all_clusters
@with_both_kinds_of_index
def test_records_of_a_backup_come_back_with_their_index_entries(db, save, users):
    undo = save()
    users.delete("a")
    users.put("b", User("wrong", "Rome"))
    users.touch("c", 600)
    before = list(db.scan())

    assert "1 missing, 2 differing" in undo("--prefix", "users/", "--dry-run")
    assert list(db.scan()) == before
    undo("--prefix", "users/")

    assert (owners(users), users.count(city="York"), users.check_indexes()) == ("abcd", 4, IndexReport())
    users.put("e", User("wrong"))
    with pytest.raises(UniqueViolation):
        users.put("f", User("a"))


@pytest.mark.long
@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
@with_both_kinds_of_index
def test_records_that_have_exchanged_unique_values_are_restored(save, users):
    undo = save()
    for key, email in [("a", None), ("b", "a"), ("c", "b"), ("a", "c")]:
        users.put(key, User(email))

    assert "3 differing" in undo("--dry-run")
    assert "3 differing" in undo()

    assert (owners(users), bool(users.check_indexes())) == ("abcd", True)


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--only-missing",)])
@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
@with_both_kinds_of_index
def test_record_whose_unique_value_is_taken_is_refused(save, users, options):
    undo = save()
    for key in "abd":
        users.delete(key)
    users.put("c", User("b"))
    users.put("new", User("c"))

    for dry in (["--dry-run"], []):
        assert "'users/b' (held by 'users/c')" in undo(*options, *dry, code=exit_codes.CONFLICT)

    assert (owners(users), bool(users.check_indexes())) == ("acnewd", True)


def test_unique_value_that_is_taken_during_the_import_is_not_duplicated(save, users, monkeypatch):
    undo = save()
    users.delete("a")
    before_first_call(monkeypatch, IndexImport, "write", lambda: users.put("new", User("a")))

    undo(code=exit_codes.CONFLICT)

    assert (owners(users, "a"), users.get("a")) == ("new", None)


@pytest.mark.long
def test_import_gives_up_on_a_record_that_keeps_changing(save, users, monkeypatch):
    async def conflict(*_):
        return False

    undo = save()
    users.delete("a")
    monkeypatch.setattr(IndexImport, "write", conflict)

    assert "changed during 100 attempts" in undo(code=exit_codes.UNAVAILABLE)


@pytest.mark.long
@on_all_clusters
@pytest.mark.parametrize("save", ["export"], indirect=True)
@with_unregistered_indexes
def test_records_without_entries_mark_the_index_as_unbuilt(save, users):
    undo = save()
    assert "unbuilt" not in undo()
    users.put("a", User("wrong"))
    assert "would be marked as unbuilt" in undo("--dry-run")
    assert owners(users) == "-bcd"

    assert "'unique email:str' of 'users/' will be marked as unbuilt" in undo()

    with pytest.raises(IndexNotReady):
        owners(users)
    users.build_indexes()
    assert (owners(users), bool(users.check_indexes())) == ("abcd", True)


@pytest.mark.parametrize("save", ["export"], indirect=True)
@with_unregistered_indexes
def test_unbuilding_is_announced_while_lookups_still_work(save, users, monkeypatch):
    undo, seen = save(), []
    users.delete("a")
    monkeypatch.setattr(Progress, "say", lambda _, text: seen.append(("unbuilt" in text, owners(users, "b"))))

    undo()

    assert seen == [(True, "b"), (True, "b")]


@pytest.mark.long
@with_unregistered_indexes
def test_record_that_is_refused_does_not_mark_the_index_as_unbuilt(aegis, users, tmp_path, monkeypatch):
    (tmp_path / "in.csv").write_text("key,value\nusers/e,{}\n")
    log_in(aegis, monkeypatch, "__aegis__/index/users/", readable="users/")

    assert "lacks the role write on 'users/e'" in aegis("import", str(tmp_path / "in.csv")).err
    assert owners(users) == "abcd"


def entry_ttls(db, key):
    """Return the ttls of the index entries of the user at `key`."""
    return [db.ttl(each.key) for each in db.scan(prefix=INDEX_ROOT) if each.value[1:] == key.encode()]


@pytest.mark.long
@pytest.mark.parametrize(("db", "ttl"), [(("memory", None), 9e4), (("memory", 2), inf)], indirect=["db"])
def test_entries_of_an_imported_record_expire_with_it_unless_there_are_shards(db, save, users, ttl):
    users.touch("a", 9e4)
    undo = save()
    users.delete("a")

    undo()

    assert entry_ttls(db, "a") == pytest.approx([ttl, ttl], rel=0.1)
    assert (owners(users), users.check_indexes()) == ("abcd", IndexReport())


@pytest.mark.long
def test_entries_are_permanent_if_shards_are_enabled_during_the_import(db, save, users, monkeypatch):
    def enable_shards():
        command = [Path(sys.executable).with_name("aegis"), "shard", "enable", "--yes"]
        subprocess.run(command, check=True, capture_output=True)

    users.touch("a", 9e4)
    undo = save()
    users.delete("a")
    before_first_call(monkeypatch, IndexImport, "_send", enable_shards)

    undo()

    assert (owners(users), entry_ttls(db, "a")) == ("abcd", [inf, inf])


@pytest.mark.long
@pytest.mark.parametrize(("db", "ttl"), [(("memory", None), 9e4), (("memory", 2), inf)], indirect=["db"])
@from_both_sources
@with_both_kinds_of_index
def test_record_that_differs_only_in_expiry_keeps_its_indexes_built(db, save, users, ttl):
    users.touch("a", 9e4)
    users.touch("b", 9e4)
    undo = save()
    users.touch("a", None)
    users.touch("b", 600)
    users.touch("c", 600)
    newer = db.collection("users/", User, indexes=[Index("email", unique=True), Index("city"), Index("city", "email")])
    newer.build_indexes()

    with db.lease(600) as lease:
        newer.put("d", User("d"), lease=lease)
        for told in (undo("--dry-run"), undo()):
            assert ("4 keys" in told, "unbuilt" in told, "check_indexes" in told) == (True, False, False)

    ttls = [each for key in "abcd" for each in entry_ttls(db, key)]
    assert ttls == pytest.approx([ttl] * 6 + [inf] * 6, rel=0.1)
    assert (owners(users), newer.check_indexes()) == ("abcd", IndexReport())


@pytest.mark.long
def test_record_that_differs_only_in_json_notation_keeps_its_indexes_built(aegis, users, tmp_path):
    (tmp_path / "in.jsonl").write_text(json.dumps({"key": "users/a", "value": {"city": "York", "email": "a"}}))

    ran = aegis("import", str(tmp_path / "in.jsonl"))

    assert (ran.code, "unbuilt" in ran.err) == (exit_codes.OK, False)
    assert (owners(users), users.check_indexes()) == ("abcd", IndexReport())


@pytest.mark.parametrize("other", [b"[1.0]", b"[true]", b'["1"]', b"[1", b"\xff", b"[1e9999999999999999999999]"])
def test_records_with_other_values_or_types_are_not_the_same(other):
    assert not is_same_record(b"[1]", other)


@pytest.mark.long
@pytest.mark.parametrize(
    ("save", "mistake"), [("backup", "changed"), ("backup", "deleted"), ("export", "changed")], indirect=["save"]
)
@with_unregistered_indexes
def test_key_without_an_entry_keeps_the_indexes_built(db, save, users, mistake):
    db.put("users/next_id", "5")
    undo = save()
    db.put("users/next_id", "6") if mistake == "changed" else db.delete("users/next_id")

    for told in (undo("--dry-run"), undo()):
        assert "unbuilt" not in told

    assert (owners(users), db.get("users/next_id").value) == ("abcd", b"5")


@pytest.mark.long
@pytest.mark.parametrize(("taken", "code"), [("a", exit_codes.OK), ("new", exit_codes.CONFLICT)])
@with_both_kinds_of_index
def test_stale_entry_in_the_backup_is_not_a_duplicate(db, save, users, taken, code):
    db.delete("users/a")  # leaves its entries, as an expiry does with shards
    users.put("a", User("new"))
    undo = save()
    users.delete("a")
    users.put("e", User(taken))

    undo(code=code)

    assert (owners(users, [taken]), users.get("a")) == ("e", None if code else User("new"))
    assert users.check_indexes()


@pytest.mark.long
@pytest.mark.parametrize("built", ["before the import", "during the import"])
@with_unregistered_indexes
def test_index_that_is_newer_than_the_backup_is_marked_as_unbuilt(db, save, users, monkeypatch, built):
    undo = save()
    users.delete("a")
    newer = db.collection("users/", User, indexes=[Index("city", "email")])
    if built == "before the import":
        newer.build_indexes()
    else:
        before_first_call(monkeypatch, IndexImport, "write", newer.build_indexes)

    undo()

    assert owners(users) == "abcd"
    with pytest.raises(IndexNotReady):
        newer.count(city="York")


@pytest.mark.long
@pytest.mark.parametrize("save", ["export"], indirect=True)
@with_unregistered_indexes
def test_index_that_is_built_again_during_the_import_is_marked_as_unbuilt_again(save, users, monkeypatch):
    async def write_then_build(indexes, line, *given):
        if (is_written := await write(indexes, line, *given)) and line.key == b"users/a":
            users.build_indexes()
        return is_written

    undo, write = save(), IndexImport.write
    users.delete("a")
    users.delete("b")
    monkeypatch.setattr(IndexImport, "write", write_then_build)

    undo("--in-flight", "1")

    users.build_indexes()
    assert owners(users) == "abcd"


@pytest.mark.long
@pytest.mark.parametrize("save", ["export"], indirect=True)
@with_both_kinds_of_index
def test_export_is_copied_into_an_empty_cluster_with_its_indexes(db, save, users):
    undo, before = save(), [item.key for item in db.scan()]
    db.delete_range(start="\0")

    told = undo()

    assert [item.key for item in db.scan()] == before
    assert "build_indexes" not in told
    assert owners(users) == "abcd"


def write_lines(file, *lines):
    """Write `lines` to `file` as JSON Lines, and return its name."""
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return str(file)


def user_line(key, **fields):
    """Return the line for the user who has `key` as the e-mail address."""
    return {"key": f"users/{key}", "value": {"email": key, "city": "York"}, **fields}


@variants.quick("memory-changed")
@pytest.mark.parametrize("change", ["changed", "added", "duplicate", "persisted"])
@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
def test_copied_index_stays_unbuilt_if_a_record_was_written_during_the_export(aegis, db, users, tmp_path, change):
    lines = [json.loads(line) for line in aegis("export").out.splitlines()]
    if change == "persisted":
        soon = {"expires_ms": int(time.time() + 600) * 1000}
        lines = [line | soon if line.get("value") == "pa" else line for line in lines]
    else:
        key, email = {"changed": "ae", "added": "ee", "duplicate": "ea"}[change]
        lines.append(user_line(email) | {"key": f"users/{key}"})
    db.delete_range(start="\0")

    ran = aegis("import", write_lines(tmp_path / "in.jsonl", *lines))

    assert (ran.code, "'unique email:str' of 'users/' is incomplete" in ran.err) == (exit_codes.OK, True)
    with pytest.raises(IndexNotReady):
        owners(users)
    if change == "changed":
        assert users.count(city="York") == 4
        users.build_indexes()
        assert owners(users, "ae") == "-a"


@pytest.mark.long
@pytest.mark.parametrize("save", ["export"], indirect=True)
def test_position_of_an_unfinished_build_is_not_copied(db, save, users):
    base = INDEX_ROOT + b"users/\0unique email:str\0"
    db.delete_range(prefix=base)
    db.put(base + b"build", "3 users/d")
    undo = save()
    db.delete_range(start="\0")

    assert "until you call build_indexes()" in undo()

    users.build_indexes()
    assert owners(users) == "abcd"


@pytest.mark.long
@pytest.mark.parametrize("save", ["export"], indirect=True)
def test_copy_of_a_quiet_cluster_keeps_indexes_of_all_types_and_marks_unchecked_records(db, save):
    values = [True, 7, 0.1, Decimal("1.50"), "a\0", UUID(int=1), datetime(2020, 1, 2, tzinfo=UTC), date.min, b"raw"]
    collections = []
    for value in values:
        kind = msgspec.defstruct("Row", [("the_field", type(value) | None)], rename="camel")
        rows = db.collection(f"{type(value).__name__}/", kind, indexes=[Index("the_field", unique=True)])
        rows.build_indexes()
        rows.put("set", kind(value), ttl=9e4)
        rows.put("none", kind(None))
        collections.append(rows)
    db.put("int/next_id", "5")
    undo = save()
    db.delete_range(start="\0")

    told = undo()

    assert [rows.count(the_field=value) for rows, value in zip(collections, values, strict=True)] == [1] * len(values)
    assert MARKS_NOTE in told


@pytest.mark.long
@pytest.mark.parametrize("end", ["success", "bad line", "error", "interruption"])
@pytest.mark.parametrize("is_empty", [True, False])
@with_unregistered_indexes
def test_index_built_during_an_import_is_unbuilt_however_it_ends(aegis, db, tmp_path, monkeypatch, is_empty, end):
    async def build_then_put(job, line):
        users.build_indexes()
        await put(job, line)
        if end == "error":
            raise Unavailable("no leader")
        if end == "interruption":
            signal.raise_signal(signal.SIGINT)
            await asyncio.Event().wait()

    users, put = db.collection("users/", User, indexes=[Index("email")]), importer.Importer.put
    if not is_empty:
        db.put("other", "v")
    monkeypatch.setattr(importer.Importer, "put", build_then_put)

    ran = aegis("import", write_lines(tmp_path / "in.jsonl", user_line("a"), *["oops"] * (end == "bad line")))

    assert (ran.code == exit_codes.OK, "will be marked as unbuilt" in ran.err) == (end == "success", True)
    with pytest.raises(IndexNotReady):
        owners(users)


def test_import_that_cannot_look_for_new_indexes_names_its_keys(aegis, db, tmp_path, monkeypatch):
    async def fail(_):
        raise Unavailable("no leader")

    monkeypatch.setattr(index_search.IndexSearch, "added", fail)

    ran = aegis("import", write_lines(tmp_path / "in.jsonl", *map(user_line, "bac")))

    assert ran.code == exit_codes.UNAVAILABLE
    assert "may lack keys from 'users/a' to 'users/c'" in ran.err


@pytest.mark.long
def test_failed_import_names_the_keys_that_lookups_can_miss(aegis, users, tmp_path, monkeypatch):
    log_in(aegis, monkeypatch, "users/")

    ran = aegis("import", write_lines(tmp_path / "in.jsonl", user_line("e"), "oops"))

    assert (ran.code == exit_codes.OK, "check_indexes(repair=True): 'users/e'" in ran.err) == (False, True)


@pytest.mark.long
@pytest.mark.parametrize("options", [(), ("--only-missing",)])
@pytest.mark.parametrize("db", CLUSTERS[:2], indirect=True)
@with_both_kinds_of_index
def test_equal_record_gets_its_missing_entries_from_a_backup(db, save, users, options):
    undo, (a, b, c) = save(), db.get_many(["users/a", "users/b", "users/c"])
    users.delete("a")
    users.put("b", User("wrong"))
    for record in (a, b):
        db.put(record.key, record.value)

    for dry in (["--dry-run"], []):
        assert "2 keys found equal, but lacking index entries" in undo(*options, *dry)

    assert (owners(users), users.check_indexes(), db.get(c.key)) == ("abcd", IndexReport(), c)


@pytest.mark.long
@pytest.mark.parametrize("save", ["export"], indirect=True)
@with_unregistered_indexes
def test_equal_record_whose_missing_entries_are_unknown_is_named(db, save, users):
    undo, records = save(), db.get_many(["users/a", "users/b"])
    users.delete("a")
    users.put("b", User("wrong"))
    for record in records:
        db.put(record.key, record.value)

    assert "check_indexes(repair=True): 'users/a', 'users/b'\n" in undo()


@pytest.mark.long
@pytest.mark.parametrize(("deleted", "merged"), ["ab", "ba"])
def test_dry_run_reports_no_duplicate_that_the_import_resolves(save, users, deleted, merged):
    undo = save()
    users.delete(deleted)
    users.put(merged, User(deleted))

    for options in (["--dry-run"], ["--dry-run", "--in-flight", "1"], []):
        assert "1 missing, 1 differing" in undo(*options)

    assert owners(users) == "abcd"


@pytest.mark.long
@pytest.mark.parametrize("rename", ["camel", "kebab", "upper"])
def test_stale_entry_of_a_renamed_field_is_not_a_duplicate(db, save, rename):
    kind = msgspec.defstruct("Row", [("top_score", float)], rename=rename)
    rows = db.collection("rows/", kind, indexes=[Index("top_score", unique=True)])
    rows.build_indexes()
    rows.put("a", kind(0.1))
    db.delete("rows/a")
    rows.put("a", kind(0.2))
    undo = save()
    rows.delete("a")
    rows.put("b", kind(0.1))

    undo()

    assert (rows.find_one(top_score=0.1).key, rows.find_one(top_score=0.2).key) == ("b", "a")


def test_later_line_removes_the_first_ttl_of_a_cluster(aegis, db, users, tmp_path):
    timed = user_line("a", expires_ms=int(time.time() + 600) * 1000)

    assert aegis("import", write_lines(tmp_path / "in.jsonl", timed, user_line("a"))).code == exit_codes.OK

    assert (db.ttl("users/a"), entry_ttls(db, "a")) == (inf, [inf, inf])


@pytest.mark.long
@from_both_sources
def test_dropped_index_does_not_come_back(db, save, users):
    undo = save()
    db.collection("users/", User).drop_undeclared_indexes()

    assert "call build_indexes()" in undo()
    assert db.count(prefix=INDEX_ROOT) == 0


def log_in(aegis, monkeypatch, *writable, readable=None):
    """Make commands run as a user who has roles only on these prefixes."""
    monkeypatch.setenv("AEGIS_TOKEN", aegis("auth", "user", "add", "root", "--role", "admin").out.strip())
    token = aegis("auth", "user", "add", "shop").out.strip()
    for level, prefix in [("write", each) for each in writable] + [("read", readable)] * bool(readable):
        assert aegis("auth", "role", "grant", "shop", level, "--prefix", prefix).code == exit_codes.OK
    monkeypatch.setenv("AEGIS_TOKEN", token)


@pytest.mark.long
@pytest.mark.parametrize("index_role", ["", "users/a", "users/"])
@with_both_kinds_of_index
def test_user_without_a_role_on_the_indexes_is_warned(aegis, save, users, monkeypatch, index_role, registration):
    undo = save()
    users.delete("a")
    log_in(aegis, monkeypatch, "users/", *[f"__aegis__/index/{index_role}"] * bool(index_role))

    told = undo("--prefix", "users/")

    assert ("check_indexes(repair=True): 'users/a'" in told) == (index_role != "users/")
    assert owners(users) == ("-bcd" if not registration and index_role != "users/" else "abcd")


@pytest.mark.long
def test_user_with_roles_on_several_collections_imports_the_entries_of_each(aegis, db, save, monkeypatch):
    prefixes = ["shop/eu/v1/users/", "user:", "visitor"]
    collections = [db.collection(prefix, User, indexes=[Index("email", unique=True)]) for prefix in prefixes]
    for collection in collections:
        collection.build_indexes()
        collection.put("a", User("a"))
        collection.put("b", User("b"))
    with db.lock("of another user", ttl=600):
        undo = save()
    for collection in collections:
        collection.delete_range(all_keys=True)
    log_in(aegis, monkeypatch, *prefixes, *[f"__aegis__/index/{prefix}" for prefix in prefixes])

    told = "".join(undo("--prefix", f"{prefix}a") for prefix in prefixes)
    assert [owners(each, "ab") for each in collections] == ["a-"] * 3
    told += undo()

    assert [owners(each, "ab") for each in collections] == ["ab"] * 3
    assert "_indexes" not in told


def test_search_for_indexes_meets_a_limited_number_of_denials(aegis, db, tmp_path, monkeypatch):
    async def count_then_list(search, scope):
        scopes.append(scope)
        return await list_indexes(search, scope)

    scopes, list_indexes = [], index_search.IndexSearch._list
    (tmp_path / "in.csv").write_text("key,value\n" + "".join(f"k/{n // 3}/{n},v\n" for n in range(30)))
    log_in(aegis, monkeypatch, "k/")
    monkeypatch.setattr(index_search, "_DENIED_FOLDERS_MAX", 2)
    monkeypatch.setattr(index_search.IndexSearch, "_list", count_then_list)

    assert "30 keys for which this user found no index" in aegis("import", str(tmp_path / "in.csv")).err
    assert scopes == [b"", b"k/0/0", b"k/1/3"]


@pytest.mark.long
def test_backup_from_before_a_repair_removes_no_current_entry(db, save, users):
    db.put("users/a", '{"email":"x","city":"York"}')
    undo = save()
    users.check_indexes(repair=True)

    undo()

    assert owners(users, "x") == "a"


def test_equal_record_gets_a_permanent_entry_back(db, save, users):
    undo = save()
    users.touch("a", 600)
    db.touch("users/a", None)

    undo()

    assert {db.ttl(item.key) for item in db.scan(prefix=INDEX_ROOT)} == {inf}


@pytest.mark.long
def test_stale_entry_in_the_cluster_is_no_duplicate(db, save, users):
    undo = save()
    users.delete("a")
    users.put("e", User("a"))
    db.put("users/e", '{"email":"y","city":"York"}')

    undo()

    assert owners(users, "a") == "a"


# --- registered indexes ---

MSGPACK = SimpleNamespace(encode=msgspec.msgpack.encode, decode=msgspec.msgpack.Decoder(User).decode)


def states(db):
    """Return the states in all status keys."""
    return {state_of(item.value) for item in db.scan(prefix=INDEX_ROOT) if is_status_key(item.key)}


@pytest.mark.long
@with_and_without_shards
def test_backup_with_current_entries_leaves_no_marks(db, save, users):
    undo = save()
    users.delete("a")
    users.put("b", User("wrong"))

    assert MARKS_NOTE not in undo("--dry-run") + undo()

    assert (states(db), owners(users), users.check_indexes()) == ({SEALED}, "abcd", IndexReport())


@pytest.mark.long
@with_and_without_shards
def test_records_without_entries_are_found_and_unique_without_a_repair(aegis, db, users, tmp_path):
    file = write_lines(tmp_path / "in.jsonl", user_line("e"), user_line("f"), user_line("x") | {"key": "users/a"})
    before = list(db.scan())

    dry = aegis("import", file, "--dry-run").err
    assert list(db.scan()) == before
    told = aegis("import", file).err

    for each in (dry, told):
        assert (each.count(MARKS_NOTE), "unbuilt" in each, "repair=True" in each) == (1, False, False)
    assert (states(db), owners(users, "abefx")) == ({MARKED}, "-befa")
    with pytest.raises(UniqueViolation):
        users.put("g", User("e"))


@pytest.mark.long
def test_build_ends_the_errors_that_a_large_import_announces(aegis, users, tmp_path, monkeypatch):
    monkeypatch.setattr(marked, "RECORDS_MAX", 1)

    assert MARKS_NOTE in aegis("import", write_lines(tmp_path / "in.jsonl", *map(user_line, "ef"), "oops")).err

    with pytest.raises(IndexNotReady, match="build_indexes"):
        owners(users)
    users.build_indexes()
    assert owners(users, "aef") == "aef"


@pytest.mark.long
def test_duplicate_without_entries_is_imported_and_listed(aegis, users, tmp_path):
    ran = aegis("import", write_lines(tmp_path / "in.jsonl", user_line("a") | {"key": "users/e"}))

    assert (ran.code, "check_indexes() lists any duplicates" in ran.err) == (exit_codes.OK, True)
    assert [entry.key for entry in users.find(email="a").items] == ["a", "e"]
    assert [(each.key, each.other_key) for each in users.check_indexes().duplicates] == [("e", "a")]


@pytest.mark.long
@from_both_sources
def test_backup_and_export_print_the_same_reminders(db, save, users):
    undo = save()
    users.delete("a")
    newer = db.collection("users/", User, indexes=[Index("city", "email")])
    newer.build_indexes()
    newer.drop_undeclared_indexes()

    told = undo()

    assert (told.count(MARKS_NOTE), told.count("aren't imported: call build_indexes()")) == (1, 1)
    assert newer.count(city="York") == 4


@pytest.mark.long
@pytest.mark.parametrize("codec", [None, MSGPACK], ids=["json", "msgpack"])
def test_record_that_was_marked_in_the_backup_keeps_the_entry_from_its_repair(db, save, monkeypatch, codec):
    rows = db.collection("rows/", User, codec=codec, indexes=[Index("email")])
    rows.build_indexes()
    rows.put("a", User("old"))
    db.collection("rows/", User, codec=codec).put("a", User("a"))
    undo = save()
    rows.put("a", User("wrong"))
    before_first_call(monkeypatch, IndexImport, "remove_stale", rows.build_indexes)

    assert MARKS_NOTE in undo()

    assert owners(rows, "a") == "a"


@pytest.mark.long
def test_interrupted_exchange_of_unique_values_hides_no_record(save, users, monkeypatch):
    async def write_then_fail(*given):
        await write(*given)
        raise Unavailable("no leader")

    undo, write = save(), IndexImport.write
    for key, email in [("a", None), ("b", "a"), ("a", "b")]:
        users.put(key, User(email))
    monkeypatch.setattr(IndexImport, "write", write_then_fail)

    undo(code=exit_codes.UNAVAILABLE)

    assert sum(users.count(email=email) for email in "ab") == 2


@pytest.mark.long
def test_entries_of_an_inner_collection_do_not_hide_a_record_from_the_outer_one(db, save):
    inner = db.collection("users/vip/", User, indexes=[Index("email")])
    inner.build_indexes()
    inner.put("a", User("a"))
    undo = save()
    inner.delete("a")
    with sync.connect(os.environ["AEGIS_ENDPOINTS"], timeout=60) as other:  # one client refuses to declare both
        outer = other.collection("users/", User, indexes=[Index("email")])
        outer.build_indexes()

        undo()

        assert (owners(inner, "a"), owners(outer, "a")) == ("a", "vip/a")


@pytest.mark.long
@pytest.mark.parametrize("moment", ["_put_key", "_send"])
def test_index_that_is_registered_during_the_import_stays_built(aegis, db, users, tmp_path, monkeypatch, moment):
    for item in db.scan(prefix=INDEX_ROOT):
        if is_status_key(item.key):
            db.put(item.key, item.value[:TOKEN_BYTES])  # as an earlier release builds it
    before_first_call(monkeypatch, IndexImport if moment == "_send" else importer.Importer, moment, users.build_indexes)

    assert MARKS_NOTE in aegis("import", write_lines(tmp_path / "in.jsonl", user_line("e"))).err

    assert owners(users, "ae") == "ae"


@pytest.mark.long
def test_index_whose_first_build_is_unfinished_keeps_its_progress(aegis, db, tmp_path):
    users = db.collection("users/", User, indexes=[Index("email", unique=True)])
    db.put("users/bad", '{"email": 1}')
    with pytest.raises(InvalidValue):
        users.build_indexes()
    before = list(db.scan(prefix=INDEX_ROOT))

    assert "unbuilt" not in aegis("import", write_lines(tmp_path / "in.jsonl", user_line("a"))).err

    assert list(db.scan(prefix=INDEX_ROOT)) == before


@pytest.fixture
def exported(aegis, db, users):
    """The lines of an export of `users`. The cluster is then empty, and has no registered index."""
    lines = [json.loads(line) for line in aegis("export").out.splitlines()]
    db.collection("users/", User).drop_undeclared_indexes()
    db.delete_range(start="\0")
    return lines


@pytest.mark.long
@with_and_without_shards
def test_copied_index_notices_a_later_write_without_entries(aegis, db, users, exported, tmp_path):
    base = INDEX_ROOT.decode() + "users/\0city:str\0"
    upkeep = [{"key": base + name, "value": "00 "} for name in ("build", "cursor", "cursor-left")]

    assert aegis("import", write_lines(tmp_path / "in.jsonl", *upkeep, *exported)).code == exit_codes.OK

    assert (states(db), db.get_many([line["key"] for line in upkeep])) == ({MARKED}, [None] * 3)
    assert owners(users) == "abcd"
    db.put("users/e", json.dumps(user_line("e")["value"]))
    assert owners(users, "ae") == "ae"
    users.build_indexes()
    assert (states(db), owners(users, "ae")) == ({SEALED}, "ae")


@pytest.mark.long
@with_and_without_shards
@pytest.mark.parametrize("moment", ["put", "mark_ready"])
def test_copy_leaves_an_index_alone_that_the_target_has_registered(
    aegis, db, users, exported, tmp_path, monkeypatch, moment
):
    def start_application():
        users.build_indexes()
        users.put("new", User("new" if moment == "mark_ready" else "a"))

    before_first_call(monkeypatch, importer.Importer if moment == "put" else IndexImport, moment, start_application)

    told = aegis("import", write_lines(tmp_path / "in.jsonl", *exported)).err

    assert (b"" in states(db), "unbuilt" in told, MARKS_NOTE in told) == (False, False, True)
    assert sum(users.count(email=email) for email in [*"abcd", "new"]) == 5


@pytest.mark.long
def test_copy_finds_a_record_whose_stale_entry_cannot_be_checked(aegis, db, tmp_path):
    rows = db.collection("rows/", User, codec=MSGPACK, indexes=[Index("email")])
    rows.build_indexes()
    rows.put("a", User("old"))
    db.collection("rows/", User, codec=MSGPACK).put("a", User("a"))
    assert aegis("export", file := str(tmp_path / "all.jsonl")).code == exit_codes.OK
    db.delete_range(start="\0")

    assert MARKS_NOTE in aegis("import", file).err

    assert owners(rows, "a") == "a"


@pytest.mark.long
@with_unregistered_indexes
def test_record_that_lacks_its_entry_in_the_backup_makes_an_unregistered_index_unbuilt(db, save, users):
    db.put("users/e", json.dumps(user_line("e")["value"]))
    undo = save()
    db.delete("users/e")

    assert "marked as unbuilt" in undo()

    with pytest.raises(IndexNotReady):
        owners(users, "e")


@pytest.mark.long
@with_and_without_shards
def test_record_from_kv_put_is_found_and_keeps_its_unique_value(aegis, users):
    assert aegis("kv", "put", "users/e", '{"email": "e"}').code == exit_codes.OK

    assert (owners(users, "e"), users.count(city="York")) == ("e", 5)
    with pytest.raises(UniqueViolation):
        users.put("f", User("e"))


# --- resuming, and busy queues ---


def interrupt_and_resume(aegis, db, tmp_path):
    """Import an export into the emptied cluster, stop at its last line, and resume as advised. Return the messages."""
    whole, broken = tmp_path / "whole.jsonl", tmp_path / "broken.jsonl"
    assert aegis("export", str(whole)).code == exit_codes.OK
    broken.write_bytes(whole.read_bytes()[:-10])
    db.delete_range(start="\0")
    line = aegis("import", str(broken)).err.partition("--from-line ")[2].split()[0]
    ran = aegis("import", str(whole), "--from-line", line)
    assert ran.code == exit_codes.OK, ran.err
    return ran.err


@pytest.mark.long
def test_resumed_copy_says_that_its_indexes_need_a_build(aegis, db, users, tmp_path):
    assert "call build_indexes()" in interrupt_and_resume(aegis, db, tmp_path)


def test_resumed_import_queues_a_job_whose_id_has_an_older_dead_letter(aegis, db, tmp_path):
    queue = db.queue("mail", str, attempts=1)
    queue.put("old", id="nightly")
    with suppress(ValueError), queue.get(timeout=30):
        raise ValueError
    queue.put("new", id="nightly")

    interrupt_and_resume(aegis, db, tmp_path)

    assert queue.get(timeout=30).value == "new"


def test_queue_that_overruns_the_history_is_left_out_and_the_rest_is_imported(db, save, monkeypatch):
    db.queue("mail", str).put("ada")
    db.put("users/a", "1")
    undo = save()
    db.delete("users/a")
    monkeypatch.setattr(QueueImport, "_note", Mock(side_effect=Compacted("too old")))

    told = undo(code=exit_codes.CONFLICT)

    assert "'queues/{mail}/' were left out" in told
    assert db.get("users/a").value == b"1"


def test_dry_run_with_jobs_does_not_turn_on_tracking(aegis, db, tmp_path):
    (file := tmp_path / "job.jsonl").write_text('{"key": "queues/{mail}/job/1", "value": "x"}\n')

    assert "would import 1 key:" in aegis("import", str(file), "--dry-run").err

    assert aegis("history", "show", "-o", "json").json[0]["rows_max"] == 0
