"""A replica whose state differs answers nobody, keeps a copy, and takes the state of the others."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest

import aegis_replication as aegis
from aegis_replication._base.divergence import Diverged
from aegis_replication._core.consensus.messages import StateAsked, StateDeclined
from aegis_replication._core.replica import snapshot_flow
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._server.engines.directories import EngineDirectories
from aegis_replication.errors import DiskFailed
from aegis_replication.log import NOTHING
from aegis_replication.sqlite._replaying import ReplayingConnection
from aegis_replication.state_machine._file_health import FileHealth
from aegis_replication.state_machine.commands import Put
from aegis_replication.storage import snapshots
from aegis_replication.storage.backup_file import BackupReader
from tests.lifecycle import engines
from tests.support.sqlite_clusters import (
    Scripted,
    _engines_in_virtual_time,  # noqa: F401
    alarm,
    command,
    compare_often,
    in_virtual_time,
    query,
    running,
    statuses,
    tables_in,
    until,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.long

ROWS = query("select v from t order by rowid")


@pytest.fixture(autouse=True)
def _often(monkeypatch):
    compare_often(monkeypatch)


@pytest.fixture(autouse=True)
def _unnoticed(monkeypatch):
    """Let `damage` pass for a flipped bit, which only a comparison finds."""
    monkeypatch.setattr(FileHealth, "note_edit", lambda health, edit: None)


def file_of(directory, node):
    [path] = (directory / node).glob("machines/*/engine-state/engine.db")
    return path


def damage(directory, node, value="wrong"):
    with closing(sqlite3.connect(file_of(directory, node))) as db, db:
        assert db.execute("update t set v = ? where rowid = 1", [value]).rowcount


def kept_rows(directory, node):
    return [tables_in(path)["t"] for path in sorted((directory / node).glob("machines/outvoted/*/engine.db"))]


def is_fetching(cluster, node):
    return any(replica.raft.repair.lacks_state for replica in cluster.nodes[node].groups.replicas.values())


async def fill(cluster, db):
    await db.call(command("insert into t values ('right')"))
    await asyncio.sleep(0.4)
    return (leader := await cluster.wait_leader()), *sorted(cluster.nodes.keys() - {leader})


async def until_repaired(cluster):
    await until(lambda: alarm(cluster))
    await until(lambda: not alarm(cluster))


async def drain(changes):
    return [each async for each in changes]


def withhold_snapshots(patch):
    patch.setattr(snapshot_flow.SnapshotFlow, "_begin_transfer", lambda *_: None)


@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
@in_virtual_time
async def test_an_outvoted_engine_keeps_its_files_and_takes_the_right_state(tmp_path, place):
    async with running(size=3, directory=tmp_path) as (cluster, db):
        node = (await fill(cluster, db))[place]

        damage(tmp_path, node)
        await until_repaired(cluster)

        await db.transfer_leader(node)
        assert await db.query(ROWS) == [["right"]]
        assert kept_rows(tmp_path, node) == [[("wrong",)]]
        assert any("outvoted-1-first" in text for text in cluster.nodes[node].status_report().warnings)


def registers_of(cluster, node):
    return cluster.nodes[node].replica().commands.parts.own._machine.engine


@pytest.mark.parametrize("engine", [engines.Registers, engines.DurableRegisters])
@in_virtual_time
async def test_the_copy_of_an_engine_has_what_it_held_in_memory(tmp_path, engine):
    async with running(engine, size=3, directory=tmp_path) as (cluster, db):
        await db.call(engines.Put("key", b"right"))
        await asyncio.sleep(0.4)

        registers_of(cluster, "n3").values["key"] = b"wrong"
        await until_repaired(cluster)

    (kept := engine()).open(tmp_path / "n3/machines/outvoted/outvoted-1-first")
    assert kept.values == {"key": b"wrong"}


@in_virtual_time
async def test_an_engine_that_cannot_write_its_copy_is_repaired(tmp_path):
    async with running(engines.Registers, size=3, directory=tmp_path) as (cluster, db):
        await db.call(engines.Put("key", b"right"))
        await asyncio.sleep(0.4)

        registers_of(cluster, "n3").values["key"] = b"wrong"
        registers_of(cluster, "n3").checkpoint = lambda directory: 1 / 0
        await until_repaired(cluster)

        assert registers_of(cluster, "n3").values == {"key": b"right"}


@in_virtual_time
async def test_only_the_first_and_the_last_copy_are_kept(tmp_path):
    async with running(size=3, directory=tmp_path) as (cluster, db):
        _, node, _ = await fill(cluster, db)

        for value in "abc":
            damage(tmp_path, node, value)
            await until_repaired(cluster)

        assert kept_rows(tmp_path, node) == [[("a",)], [("c",)]]


@pytest.mark.parametrize("store", ["memory", "disk"])
@in_virtual_time
async def test_outvoted_keys_are_kept_as_a_backup_and_replaced(tmp_path, store):
    if store == "disk":
        pytest.importorskip("rocksdict")
    async with aegis.LocalCluster(3, directory=tmp_path, store=store, seed=1) as cluster:
        await (db := cluster.client()).put("key", "right")
        await asyncio.sleep(0.4)
        node = await cluster.wait_leader()

        MachineParts.of(cluster.nodes[node].replica().machine).sessions.inner.handlers[Put](Put(b"key", b"wrong"))
        await until_repaired(cluster)

        await db.transfer_leader(node)
        assert (await db.get("key")).value == b"right"
    [path] = (tmp_path / node).glob("snapshots/outvoted-1-first")
    with BackupReader(str(path)) as backup:
        assert b"wrong" in b"".join(backup.pieces())


@pytest.mark.parametrize("shards", [None, 1])
@in_virtual_time
async def test_a_watch_raises_once_after_the_repair_of_a_replica_whose_changes_it_has_had(shards):
    async with aegis.LocalCluster(3, shards=shards, seed=1) as cluster:
        async with (db := cluster.client()).watch(prefix="user/") as changes:
            await db.put("user/ada", "admin", consistency="all")
            replicas = (node.replica(2 if shards else 1) for node in cluster.nodes.values())
            [store] = [each.commands.parts.rows.store for each in replicas if each.raft.is_leader]

            store.put(b"user/ada", (b"damaged", *store.get(b"user/ada")[1:]))
            await db.cas("user/ada", "blocked", expect="admin")  # fails only on the leader
            await db.put("user/bob", "guest")
            assert [(await changes.get()).value for _ in range(2)] == [b"admin", b"guest"]
            await until_repaired(cluster)

            with pytest.raises(aegis.Compacted):
                await asyncio.wait_for(drain(changes), 5)
        async with db.watch(prefix="user/") as changes:
            await asyncio.sleep(3)
            await db.put("user/eve", "guest")
            assert (await changes.get()).key == b"user/eve"


@in_virtual_time
async def test_keys_are_not_replaced_until_their_copy_is_saved(tmp_path, monkeypatch):
    def fail(*_):
        raise DiskFailed("no room")
        yield

    async with aegis.LocalCluster(3, directory=tmp_path, seed=1) as cluster:
        await cluster.client().put("key", "right")
        await asyncio.sleep(0.4)
        node = cluster.nodes[min(cluster.nodes.keys() - {await cluster.wait_leader()})]
        with monkeypatch.context() as patch:
            patch.setattr(snapshots, "write_copy", fail)
            MachineParts.of(node.replica().machine).sessions.inner.handlers[Put](Put(b"key", b"wrong"))
            await asyncio.sleep(5)

            assert alarm(cluster)
            assert any("until it can save a copy: no room" in text for text in node.status_report().warnings)
        await until(lambda: not alarm(cluster))


@in_virtual_time
async def test_an_outvoted_replica_answers_nobody_after_a_restart(tmp_path, monkeypatch):
    async with running(size=3, directory=tmp_path) as (cluster, db):
        _, node, _ = await fill(cluster, db)
        with monkeypatch.context() as patch:
            withhold_snapshots(patch)
            damage(tmp_path, node)
            await until(lambda: is_fetching(cluster, node))
            await asyncio.sleep(0.1)

            await cluster.kill(node)
            cluster.partition([node])
            await cluster.start(node)
            await asyncio.sleep(1)

            assert is_fetching(cluster, node)
            for _ in range(6):
                assert await db.query(ROWS, consistency="one") == [["right"]]
        cluster.heal()
        await until(lambda: not alarm(cluster))
        assert kept_rows(tmp_path, node) == [[("wrong",)]]


@in_virtual_time
async def test_without_a_majority_the_alarm_outlasts_restarts_and_nothing_is_replaced(tmp_path):
    async with running(size=2, directory=tmp_path) as (cluster, db):
        leader, follower = await fill(cluster, db)
        damage(tmp_path, leader)
        await until(lambda: "no majority agrees" in alarm(cluster))
        await asyncio.sleep(0.1)

        for node in leader, follower:
            await cluster.kill(node)
        for node in leader, follower:
            await cluster.start(node)

        assert alarm(cluster)
        await asyncio.sleep(5)
        assert "choose-copy NODE`" in alarm(cluster)
        assert [tables_in(file_of(tmp_path, each))["t"] for each in (leader, follower)] == [[("wrong",)], [("right",)]]


@pytest.mark.parametrize("shards", [None, 1])
@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
@in_virtual_time
async def test_the_operator_chooses_among_three_different_copies(tmp_path, place, shards):
    async with running(size=3, directory=tmp_path, shards=shards) as (cluster, db):
        await db.call_all(command("insert into t values ('right')"))
        await asyncio.sleep(0.4)
        group = max(cluster.nodes["n1"].groups.replicas)
        nodes = sorted(cluster.nodes, key=lambda each: not cluster.nodes[each].groups.replicas[group].raft.is_leader)
        right = nodes.pop(place)
        for node in nodes:
            damage(tmp_path, node, node)
        await until(lambda: "no majority agrees" in alarm(cluster))

        await db.choose_copy(right, shard=shards and group)
        await until(lambda: not alarm(cluster))

        assert [tables_in(file_of(tmp_path, node))["t"] for node in cluster.nodes] == [[("right",)]] * 3
        assert [kept_rows(tmp_path, node) for node in nodes] == [[[(node,)]] for node in nodes]


@in_virtual_time
async def test_the_alarm_ends_with_the_comparison_after_a_chosen_copy_has_spread(tmp_path):
    """A replica that learns of the choice from a request for a digest must answer that, or the leader would wait."""
    async with running(size=3, directory=tmp_path) as (cluster, db):
        *wrong, right = await fill(cluster, db)
        for node in wrong:
            damage(tmp_path, node, node)
        await until(lambda: "no majority agrees" in alarm(cluster))

        await db.choose_copy(right)
        await asyncio.sleep(1.5)  # three comparisons, and half of their timeout

        assert not alarm(cluster)


@in_virtual_time
async def test_choosing_a_copy_is_refused_while_none_differs():
    async with running(size=3) as (cluster, db):
        leader, follower, _ = await fill(cluster, db)

        with pytest.raises(aegis.ChangeRefused, match="is known to differ, so nothing was changed"):
            await db.choose_copy(follower)

        assert cluster.leader == leader


@in_virtual_time
async def test_a_false_alarm_prevents_no_failover():
    class Salted(Scripted):
        def digest(self):
            return self.replica.node.encode()

    async with running(Salted, size=3) as (cluster, db):
        leader, *_ = await fill(cluster, db)
        await until(lambda: alarm(cluster))

        await cluster.kill(leader)

        assert await db.query(ROWS, timeout=20) == [["right"]]


@in_virtual_time
async def test_a_replica_that_differs_after_its_repair_fetches_no_second_state(tmp_path):
    class Canary(Scripted):
        def digest(self):
            return b"new" if self.replica.node == "n3" else b"old"

    async with running(Canary, size=3, directory=tmp_path) as (cluster, db):
        for number in range(20):
            await db.call(command(f"insert into t values ({number})"))
            await asyncio.sleep(0.5)

        assert len(kept_rows(tmp_path, "n3")) == 1
        assert cluster.leader != "n3"


@in_virtual_time
async def test_the_comparison_walks_through_the_parts_and_stays_on_one_that_differs():
    asked = []

    class Parts(Scripted):
        def digest(self, after=0):
            asked.append(after)
            return self.replica.node.encode() * (after == 3), after + 1

    async with running(Parts, size=2) as (cluster, _):
        await asyncio.sleep(8)

        assert asked[:8] == [0, 0, 1, 1, 2, 2, 3, 3]
        assert set(asked[8:]) == {3}
        assert alarm(cluster)


# --- replays that fail ---

upgraded = set()


class Rounding(Scripted):
    """Stands for another build of SQLite on the nodes in `upgraded`."""

    def configure(self, db):
        result = "new" if self.replica.node in upgraded else "old"
        db.create_function("rounded", 1, lambda number: f"{result} {number}", deterministic=True)


def store(number):
    return command(f"insert into t values (rounded({number})) returning v")


@pytest.fixture(autouse=True)
def _nothing_upgraded():
    upgraded.clear()


async def upgrade(cluster, *nodes):
    for node in nodes:
        if node in cluster.nodes:
            await cluster.kill(node)
    upgraded.update(nodes)
    for node in nodes:
        await cluster.start(node)


@pytest.mark.parametrize("shards", [None, 1])
@in_virtual_time
async def test_a_replica_that_cannot_reproduce_a_write_takes_the_leaders_rows(tmp_path, shards):
    upgraded.add("n3")
    async with running(Rounding, size=3, directory=tmp_path, shards=shards) as (cluster, db):
        results = [(await db.call_all(store(number)))[0] for number in range(3)]
        await asyncio.sleep(3)

        for node in cluster.nodes:
            assert tables_in(file_of(tmp_path, node))["t"] == [tuple(row) for [row] in results]
        assert not any(each.repair for each in statuses(cluster))
        assert [] in [rows for node in cluster.nodes for rows in kept_rows(tmp_path, node)]


@pytest.mark.parametrize("shards", [None, 1])
@in_virtual_time
async def test_followers_that_cannot_reproduce_a_kept_dry_run_take_the_leaders_rows(tmp_path, monkeypatch, shards):
    replay, failed = ReplayingConnection.replay, set()

    def replay_unless_odd(db, changes):
        if b"'odd'" in bytes(changes):
            failed.add(db)
            raise Diverged("the leader's statements write other rows here")
        replay(db, changes)

    monkeypatch.setattr(ReplayingConnection, "replay", replay_unless_odd)
    async with running(size=3, directory=tmp_path, shards=shards) as (cluster, db):
        for value in "first", "odd", "last":
            await db.call_all(command(f"insert into t values ('{value}')"))
            await asyncio.sleep(3)

        assert len(failed) == 2
        for node in cluster.nodes:
            assert tables_in(file_of(tmp_path, node))["t"] == [("first",), ("odd",), ("last",)]


@in_virtual_time
async def test_a_member_with_a_shorter_log_lends_the_only_state_that_has_an_entry(tmp_path, monkeypatch):
    async with running(Rounding, size=3, directory=tmp_path) as (cluster, db):
        leader, *others = await fill(cluster, db)
        for node in others:
            await upgrade(cluster, node)
        await asyncio.sleep(1)
        assert cluster.leader == leader
        with monkeypatch.context() as patch:
            withhold_snapshots(patch)
            assert await db.call(store(1)) == [["old 1"]]
            await cluster.kill(leader)
        await upgrade(cluster, *others)  # they have forgotten the commit, so one logs a no-op before it fails
        await until(lambda: all(is_fetching(cluster, node) for node in others))

        await upgrade(cluster, leader)

        assert await db.query(ROWS, timeout=20) == [["right"], ["old 1"]]


async def leave_an_unapplied_entry(cluster, db, monkeypatch, number=1, names=None):
    """Kill and upgrade nodes while their logs end with a write that none has applied. Return the pending call."""
    names = names or [*cluster.nodes]
    replicas = [cluster.nodes[name].replica() for name in names]
    ends = [each.raft.log.last_index for each in replicas]
    for replica in replicas:
        monkeypatch.setattr(replica, "_advance_machine", lambda _: None)
        monkeypatch.setattr(replica, "_has_more", lambda: False)
    call = asyncio.ensure_future(db.call(store(number), timeout=30))
    await until(lambda: all(each.raft.log.durable > end for each, end in zip(replicas, ends, strict=True)))
    await upgrade(cluster, *names)
    return call


@pytest.mark.parametrize("size", [1, 3])
@in_virtual_time
async def test_an_entry_that_no_member_has_applied_or_can_reproduce_is_skipped(tmp_path, monkeypatch, size):
    async with running(Rounding, size=size, directory=tmp_path) as (cluster, db):
        await fill(cluster, db)
        call = await leave_an_unapplied_entry(cluster, db, monkeypatch)

        assert await call == [["new 1"]]
        assert await db.query(ROWS) == [["right"], ["new 1"]]


@in_virtual_time
async def test_an_entry_is_skipped_although_another_member_has_failed_earlier(tmp_path, monkeypatch):
    upgraded.add("n3")
    async with running(Rounding, size=3, directory=tmp_path) as (cluster, db):
        await fill(cluster, db)
        await db.transfer_leader("n1")
        with monkeypatch.context() as patch:
            withhold_snapshots(patch)
            await db.call(store(1))
            await until(lambda: is_fetching(cluster, "n3"))
            await asyncio.sleep(0.4)
            call = await leave_an_unapplied_entry(cluster, db, patch, 2, ["n1", "n2"])

        assert await call == [["new 2"]]
        assert await db.query(ROWS) == [["right"], ["old 1"], ["new 2"]]


@pytest.mark.parametrize("is_upgraded", [False, True])
@in_virtual_time
async def test_a_member_that_lacks_an_entry_which_the_others_cannot_reproduce_gets_it(
    tmp_path, monkeypatch, is_upgraded
):
    async with running(Rounding, size=3, directory=tmp_path) as (cluster, db):
        leader, other, behind = await fill(cluster, db)
        await cluster.kill(behind)
        call = await leave_an_unapplied_entry(cluster, db, monkeypatch, 1, [leader, other])
        await until(lambda: is_fetching(cluster, leader) and is_fetching(cluster, other))

        upgraded.update([behind] * is_upgraded)
        await cluster.start(behind)

        assert await call == [["new 1" if is_upgraded else "old 1"]]
        assert await db.query(ROWS) == [["right"], *await call]


@pytest.mark.parametrize("cause", ["reboot", "lost files"])
@in_virtual_time
async def test_an_entry_that_a_member_may_have_applied_and_lost_is_not_skipped(tmp_path, monkeypatch, cause):
    note_boot = EngineDirectories.note_boot

    def after_a_loss(self, last_index):
        if self.live.parts[-4] == "n2" and upgraded:
            if cause == "reboot":
                (self.live.parent / "engine-boot").write_text("an earlier boot\n0\n")
            else:
                shutil.rmtree(self.live)
        return note_boot(self, last_index)

    monkeypatch.setattr(EngineDirectories, "note_boot", after_a_loss)
    async with running(Rounding, size=3, directory=tmp_path) as (cluster, db):
        await fill(cluster, db)
        call = await leave_an_unapplied_entry(cluster, db, monkeypatch)
        await asyncio.sleep(10)

        assert not call.done()
        assert any("skipped_entries" in each.repair for each in statuses(cluster))
        call.cancel()


@in_virtual_time
async def test_a_member_that_has_applied_nothing_since_its_start_sends_no_state(tmp_path):
    async with aegis.LocalCluster(3, directory=tmp_path) as cluster:
        await cluster.client().put("key", "value")
        for node in [*cluster.nodes]:
            await cluster.kill(node)
        await cluster.start("n1")
        replica, effects = cluster.nodes["n1"].replica(), Effects()
        assert replica.applied == 0

        replica._lending.on_message("n2", StateAsked(NOTHING), replica.now_ms, effects)
        replica.snapshot_flow._begin_transfer("n3", replica.now_ms, effects)

        assert [(target, type(message)) for target, _, message in effects.messages] == [("n2", StateDeclined)]
        assert effects.snapshot_requests == []
