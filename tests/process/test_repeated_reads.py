"""Repeated reads of a shared directory: they need no request, and return what a request would."""

import asyncio
import multiprocessing
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base.change_table import VALID, map_table
from aegis_replication._base.shared_files import SharedFiles
from aegis_replication._client.sharing.client import READS_PER_CHECK, SharedDispatcher
from aegis_replication.cluster import Cluster
from aegis_replication.errors import AegisError, InvalidArgument, Unauthenticated, Unusable
from tests.support import disk_extra
from tests.support.shared_nodes import kill_nodes, no_node_left, node_of, wait_ended
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = pytest.mark.usefixtures("small_segments")

open_shared = partial(sync.open, shared=True, timeout=HUNG_SECONDS)

SEED = 7


@pytest.fixture
def data(tmp_path):
    with no_node_left(tmp_path / "data") as directory:
        yield directory


@pytest.fixture
def db(data, request):
    """Yield a client that repeats its read of the key "a", which holds "old". A parameter names its store."""
    if (store := getattr(request, "param", "memory")) == "disk":
        disk_extra.skip_without_rocksdict()
    with open_shared(data, store=store) as db:
        db.put("a", "old")
        until("a read is repeated", lambda: learns(db))
        yield db


def is_repeated(db, call):
    """Return whether the second of two calls needs no request."""
    call()
    before = db._inner._repeated_reads
    call()
    return db._inner._repeated_reads > before


def learns(db):
    """Read enough to ask for the change table, and return whether the read of "a" is then repeated."""
    db.get("a")
    db.get_many(["a"] * READS_PER_CHECK)
    return is_repeated(db, partial(db.get, "a"))


@pytest.mark.parametrize("store", ["memory", "disk"])
def test_short_and_general_path_return_the_same_after_each_kind_of_write(data, store):
    if store == "disk":
        disk_extra.skip_without_rocksdict()
    random, keys = Random(SEED), [*"abcdef"]
    with open_shared(data, store=store) as db, open_shared(data, store=store) as other:
        writes = [
            lambda key: other.put(key, str(random.randrange(100))),
            other.delete,
            other.take,
            other.increment,
            lambda key: other.cas(key, "5", expect_version=0),
            lambda key: other.delete_range(start=key),
            lambda key: other.batch().put(key, "1").put("a", "2").commit(),
            lambda key: other.transact(lambda tx: tx.put(key, "3")),
        ]
        until("a read is repeated", lambda: learns(db))

        for step in range(200):
            if step == 100:
                other.put("tracked", "", ttl=3600)  # from now on, writes take other ways to the store
            random.choice(writes)(random.choice(keys))
            asked = db.get_many(keys, consistency="quorum")
            reads = [lambda: db.get_many(keys), lambda: [*map(db.get, keys)]]
            for read in random.sample(reads, 2):
                assert read() == asked, f"seed {SEED}, step {step}"

        assert db._inner._repeated_reads > 200


def test_repeated_reads_need_no_node_also_in_collections_and_threads(db, data):
    lists = db.collection("lists/", list[int])
    lists.put("x", [1])
    lists.get_many(["x", "absent"])
    os.kill(node := node_of(data), signal.SIGSTOP)
    try:
        lists.get("x").append(2)
        db.get_many(["a"]).clear()
        with pytest.raises(AttributeError):
            db.get("a").value = b"changed"

        assert lists.get_many(["x", "absent"]) == [[1], None]
        with ThreadPoolExecutor(4) as pool:
            assert {*pool.map(lambda _: db.get_many(["a"])[0].value, range(2000))} == {b"old"}
    finally:
        os.kill(node, signal.SIGCONT)


async def test_task_that_only_repeats_reads_lets_other_tasks_run(data):
    async with aegis.open(data, shared=True, timeout=HUNG_SECONDS) as db:
        while not db._repeated_reads:
            await db.get("a")
        other = asyncio.create_task(asyncio.sleep(0))

        for _ in range(3 * READS_PER_CHECK):
            await db.get("a")

        assert db._repeated_reads > 3 * READS_PER_CHECK
        assert other.done()


@pytest.mark.parametrize("method", ["read", "get_many"])
def test_write_between_a_reply_and_its_keeping_is_seen(db, monkeypatch, method):
    ask = getattr(SharedDispatcher, method)

    async def ask_then_write(self, *arguments):
        found = await ask(self, *arguments)
        await db._inner.put("b", "new")
        return found

    with monkeypatch.context() as patch:
        patch.setattr(SharedDispatcher, method, ask_then_write)
        db.get("b") if method == "read" else db.get_many(["b"])

    assert db.get("b").value == b"new"


def test_read_of_a_key_that_can_expire_is_never_repeated(db):
    """A paused node counts no expiry."""
    with db.lease(ttl=3600) as lease:
        db.put("timed", "", ttl=3600)
        db.put("leased", "", lease=lease)
        db.put("a", "new")

        for key in ("timed", "leased", "a"):
            reads = [partial(db.get, key), partial(db.get_many, ["a", key])]
            assert [is_repeated(db, read) for read in reads] == [key == "a"] * 2, key


def test_repeated_read_sees_an_expiry(db):
    db.put("a", "brief", ttl=0.2)

    assert until("the key expires", lambda: db.get("a") is None)


@pytest.mark.parametrize("sent", [signal.SIGKILL, signal.SIGTERM])
def test_repeated_read_sees_what_a_plain_open_wrote_after_the_nodes_end(db, data, sent):
    os.kill(node_of(data), sent)
    wait_ended(data)

    with sync.open(data) as plain:
        plain.put("a", "new")

    assert db.get("a").value == b"new"
    assert until("reads are repeated again", lambda: learns(db))


@pytest.mark.parametrize("db", ["memory", "disk"], indirect=True)
async def test_repeated_read_sees_writes_after_shards_are_enabled(db, data):
    table = map_table(str(data / "shared/changes"))
    async with aegis.open(data, shared=True, timeout=HUNG_SECONDS) as other:
        await Cluster(other).enable_shards(1)
        await other.put("a", "new")

        assert table[0] != VALID
        assert (await asyncio.to_thread(db.get, "a")).value == b"new"
        assert not await asyncio.to_thread(learns, db)


def test_repeated_read_fails_once_the_directory_is_replaced_by_a_restored_one(db, data, tmp_path):
    db.backup(tmp_path / "backup")
    db.put("a", "lost")
    db.get("a")
    kill_nodes(data)
    wait_ended(data)
    shutil.rmtree(data)

    sync.restore(tmp_path / "backup", data, cluster="restored")

    with pytest.raises(Unusable, match="removed or replaced"):
        db.get("a")


def test_node_whose_table_is_removed_makes_way_for_another(db, data):
    (data / "shared/changes").unlink()

    wait_ended(data)

    assert db.get("a").value == b"old"


def test_reads_are_requests_while_no_table_can_be_made(data):
    (data / "shared/changes").mkdir(parents=True)
    with open_shared(data) as db:
        db.put("a", "old")
        assert not learns(db)

        (data / "shared/changes").rmdir()

        assert until("a read is repeated", lambda: learns(db))


def test_access_rules_apply_to_each_read_with_a_token(db, data):
    with open_shared(data) as root:
        root.add_user("root", "admin")
        token = root.add_user("ada", "read")
    with open_shared(data, token=token) as ada:
        assert not learns(ada)

        db.remove_user("ada")

        with pytest.raises(Unauthenticated):
            ada.get("a")
    assert db.get("a") == db.get("a", consistency="quorum")


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_repeats_reads_by_a_lifeline_of_its_own(db):
    def child():
        db.put("a", "new")
        assert db.get("a").value == b"new"
        until("a read is repeated", lambda: learns(db))

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join(HUNG_SECONDS)

    assert process.exitcode == 0
    assert db.get("a").value == b"new"
    assert is_repeated(db, partial(db.get, "a"))


def test_repeated_read_checks_its_arguments_and_its_client(db):
    with pytest.raises(InvalidArgument):
        db.get("a", timeout=-1)

    db.close()

    with pytest.raises(AegisError, match="closed"):
        db.get("a")


def test_lifeline_does_not_keep_the_node_alive(db, data):
    with SharedFiles(str(data)).lifeline(HUNG_SECONDS) as lifeline:
        db.close()
        wait_ended(data)

        assert lifeline.recv(1) == b""
    assert not (data / "shared/changes").exists()


def test_reads_ask_the_node_once_a_library_has_removed_poll(db, monkeypatch):
    monkeypatch.delattr("select.poll")  # as eventlet does

    assert not learns(db)
    assert db.get("a").value == b"old"
