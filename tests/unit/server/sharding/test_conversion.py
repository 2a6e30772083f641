"""Sharding a running cluster: what the nodes carry over, and how they finish after faults."""

import asyncio
import errno
import logging
import os
import shutil
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.protocol.management import EnableShards, decode_plan
from aegis_replication._core.replica.replica import Replica
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.crdt import PNCounter
from aegis_replication.errors import ChangePending, ChangeRefused, InvalidArgument, PermissionDenied
from aegis_replication.events import LeadershipGained, LeadershipLost
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage.files import RealFiles
from tests.support.stored_shards import _quick_disks, contents, fill  # noqa: F401
from tests.support.variants import long, quick
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ONE_SHARD = Sharding(shard_count=1)
KEYS = {b"k%d" % number: b"%d" % number for number in range(20)}


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


async def enable(db, sharding=ONE_SHARD, *, is_dry_run=False, timeout=None):
    return decode_plan(await db._administer(EnableShards(sharding, is_dry_run), db._deadline(timeout)))


async def filled(cluster):
    """Write KEYS, wait until the cluster could be sharded, and return the client."""
    db = cluster.client()
    await fill(db, KEYS)
    await enable(db, is_dry_run=True)
    return db


async def follower_of(cluster):
    return max(cluster.nodes.keys() - {await cluster.wait_leader()})


async def assert_sharded(cluster):
    """Check that every running node soon holds KEYS in shard 2, has no other data, and that versions continue."""
    await asyncio.sleep(3)
    for node in cluster.nodes.values():
        assert (len(node.replica(2).state), node.storage.snapshots.newest(1)) == (len(KEYS), None), node.id
    async with cluster.client() as db:
        assert await contents(db) == KEYS
        assert await db.put(b"k0", KEYS[b"k0"]) > len(KEYS)


def installed_snapshots(caplog):
    """Return the nodes that have received the data of shard 2 from a leader."""
    lines = [record.getMessage().split() for record in caplog.records if "complete snapshot" in record.getMessage()]
    return {words[1].removeprefix("node=") for words in lines if words[0] == "group=2"}


@pytest.fixture(autouse=True)
def _info_log(caplog):
    caplog.set_level(logging.INFO, "aegis")


@pytest.mark.long
@pytest.mark.parametrize(("size", "store"), [(1, "memory"), (3, "disk"), *long((1, "disk"), (3, "memory"))])
def test_nodes_convert_their_own_data_and_restart_with_their_old_arguments(tmp_path, caplog, size, store):
    def start():
        return aegis.LocalCluster(size, directory=tmp_path, store=store, machines=[Tally], seed=1)

    async def main():
        async with start() as cluster:
            db = await filled(cluster)
            await db.instance(Tally, "t").add(1)
            await db.crdt("c", PNCounter).increment(1)
            plan = await enable(db)
            await assert_sharded(cluster)
            await db.crdt("c", PNCounter).increment(1)
            assert (len(plan.voters), plan.was_sharded, (await enable(db)).was_sharded) == (size, False, True)
        async with start() as cluster:
            await assert_sharded(cluster)
            db = cluster.client()
            assert (await db.instance(Tally, "t").add(1), await db.crdt("c", PNCounter).value()) == (2, 2)

    run(main())

    assert not installed_snapshots(caplog)
    assert [record.getMessage() for record in caplog.records if record.levelno > logging.INFO] == []


@pytest.mark.long
def test_event_stream_reports_the_end_of_the_old_groups_leadership():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db, events = await filled(cluster), cluster.nodes["n1"].events()
            await enable(db)
            await assert_sharded(cluster)
        return [(type(each), each.group) async for each in events if type(each) in (LeadershipLost, LeadershipGained)]

    assert run(main()) == [(LeadershipLost, 1), (LeadershipGained, 0)]


@pytest.mark.long
def test_disk_store_hands_over_its_table_without_reading_a_row(tmp_path, monkeypatch):
    async def main():
        async with aegis.LocalCluster(1, directory=tmp_path, store="disk", seed=1) as cluster:
            db = await filled(cluster)
            await asyncio.sleep(1)  # the store writes its buffer
            table = cluster.nodes["n1"].replica().store._table
            with monkeypatch.context() as patch:
                patch.setattr(DiskStore, "_scan", None)
                await enable(db, Sharding(shard_count=1, adaptive=False))  # an adaptive shard measures its size
                await db.put(b"k0", KEYS[b"k0"])
            await assert_sharded(cluster)
            assert cluster.nodes["n1"].replica(2).store._table == table

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("store", ["memory", *long("disk")])
def test_sole_voter_killed_after_any_file_operation_keeps_its_keys(tmp_path, monkeypatch, store):
    live, copies = tmp_path / "live", []

    def copying(operation):
        def run_and_copy(*arguments, **options):
            result = operation(*arguments, **options)
            copies.append(shutil.copytree(live, tmp_path / f"after-{len(copies)}"))
            return result

        return run_and_copy

    async def main():
        async with aegis.LocalCluster(1, directory=live, store=store, seed=1, snapshot_threshold=5) as cluster:
            db = await filled(cluster)
            await fill(db, KEYS)
            await asyncio.sleep(2)
            await db.put(b"k0", KEYS[b"k0"])
            with monkeypatch.context() as patch:
                for name in ("pwritev", "rename", "unlink"):
                    patch.setattr(RealFiles, name, copying(getattr(RealFiles, name)))
                await enable(db)
                await asyncio.sleep(1)
        for copy in copies:
            async with aegis.LocalCluster(1, directory=copy, seed=1) as cluster:
                await assert_sharded(cluster)

    run(main())

    assert len(copies) > 15


@pytest.mark.long
@pytest.mark.parametrize("store", ["memory", *long("disk")])
def test_node_that_was_down_throughout_copies_the_data(tmp_path, caplog, store):
    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, store=store, seed=1) as cluster:
            db, absent = await filled(cluster), await follower_of(cluster)
            await cluster.kill(absent)
            plan = await enable(db)
            await assert_sharded(cluster)
            await cluster.kill(await cluster.wait_leader())  # the one that remains needs the returning node's vote

            await cluster.start(absent)

            await assert_sharded(cluster)
            assert (installed_snapshots(caplog), absent in plan.notes[0]) == ({absent}, True)

    run(main())


@pytest.mark.long
def test_node_that_holds_the_last_entry_learns_of_its_commit_from_a_sharded_peer(caplog, monkeypatch):
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, leader = await filled(cluster), await cluster.wait_leader()
            others, commit = sorted(cluster.nodes.keys() - {leader}), Leader._commit

            def commit_and_lose_contact(role):
                commit(role)
                if role.state.log.committed == role.state.configurations.index:
                    cluster.partition(*([name] for name in others))

            with monkeypatch.context() as patch:
                patch.setattr(Leader, "_commit", commit_and_lose_contact)
                await enable(db)
            await asyncio.sleep(1)
            assert [name for name, node in cluster.nodes.items() if node.groups.is_sharded] == [leader]
            await cluster.kill(others[0])

            cluster.heal()

            await assert_sharded(cluster)

    run(main())

    assert not installed_snapshots(caplog)


@pytest.mark.long
def test_leader_waits_for_a_follower_that_is_slightly_behind(caplog):
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, slow = await filled(cluster), cluster.nodes[await follower_of(cluster)]
            slow.on_peer_packet = lambda *packet: None
            await enable(db)
            await asyncio.sleep(0.06)

            del slow.on_peer_packet

            await assert_sharded(cluster)

    run(main())

    assert not installed_snapshots(caplog)


@pytest.mark.long
def test_uncommitted_change_is_undone_by_the_next_leader():
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, leader = await filled(cluster), await cluster.wait_leader()
            cluster.partition([leader])
            request = asyncio.create_task(enable(db))
            await asyncio.sleep(0.02)
            request.cancel()
            assert cluster.nodes[leader].replica().raft.configuration.sharding
            await db.close()
            await asyncio.sleep(2)

            cluster.heal()

            await asyncio.sleep(2)
            assert not any(node.replica().raft.configuration.sharded_at for node in cluster.nodes.values())
            await enable(cluster.client())
            await assert_sharded(cluster)

    run(main())


@pytest.mark.long
def test_node_without_data_keeps_enforcing_the_access_rules():
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, absent = await filled(cluster), await follower_of(cluster)
            await db.add_user("root", "admin")
            token = await db.add_user("app", "write")
            with pytest.raises(PermissionDenied):
                await enable(cluster.client(token=token))
            await cluster.kill(absent)
            await enable(db)
            await asyncio.sleep(1)

            node = await cluster.start(absent)
            node.on_peer_packet = lambda *packet: None

            await asyncio.sleep(1)
            assert (node.groups.is_sharded, node.groups.catalog.revision) == (True, 0)
            assert sorted(node.guard.users) == ["app", "root"]
            del node.on_peer_packet
            await assert_sharded(cluster)
            assert await contents(cluster.client(token=token)) == KEYS

    run(main())


@pytest.mark.long
def test_node_created_without_shards_can_be_added_after_the_change():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db, late = await filled(cluster), await cluster.start(cluster._make_member(None))
            await enable(db)

            await db.add_node(late.id, "n2.invalid:1")

            await assert_sharded(cluster)

    run(main())


@pytest.mark.long
def test_node_converts_only_after_it_has_loaded_its_state(monkeypatch):
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, slow = await filled(cluster), await follower_of(cluster)
            with monkeypatch.context() as patch:
                patch.setattr(Replica, "loading", property(lambda each: "loading, 1 %" if each.node == slow else ""))
                await enable(db)
                await asyncio.sleep(0.5)

                assert [name for name, node in cluster.nodes.items() if not node.groups.is_sharded] == [slow]
            await assert_sharded(cluster)

    run(main())


@pytest.mark.long
def test_conversion_waits_quietly_while_the_disk_store_takes_no_writes(tmp_path, monkeypatch, caplog):
    async def main():
        async with aegis.LocalCluster(1, directory=tmp_path, store="disk", seed=1) as cluster:
            db = await filled(cluster)
            with monkeypatch.context() as patch:
                patch.setattr(DiskStore, "write_buffer", lambda store: False)
                await enable(db)
                await asyncio.sleep(0.1)

                assert not cluster.nodes["n1"].groups.is_sharded
            await assert_sharded(cluster)

    run(main())
    assert [record.getMessage() for record in caplog.records if record.levelno > logging.INFO] == []


@pytest.mark.long
def test_node_that_fails_as_its_conversion_ends_opens_its_shards_only_at_the_next_start():
    async def main():
        async with aegis.LocalCluster(3, seed=1) as cluster:
            db, node = await filled(cluster), cluster.nodes[await follower_of(cluster)]
            mark_sharded = node.storage.mark_sharded
            node.storage.mark_sharded = lambda: (mark_sharded(), node.abort(MemoryError("no memory")))

            await enable(db)
            await node.wait_failed()

            assert not node.groups.is_sharded
            await cluster.start(node.id)
            await assert_sharded(cluster)

    run(main())


def test_conversion_is_repeated_when_the_disk_has_space_again(tmp_path, monkeypatch):
    rename = RealFiles.rename

    def full_at(ending):
        def fail(files, source, target):
            if ending in os.path.basename(target):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            rename(files, source, target)

        return fail

    async def main():
        async with aegis.LocalCluster(1, directory=tmp_path, seed=1) as cluster:
            db = await filled(cluster)
            monkeypatch.setattr(RealFiles, "rename", full_at(".snap"))
            await enable(db)
            await asyncio.sleep(2)
            monkeypatch.setattr(RealFiles, "rename", full_at("identity"))
            await asyncio.sleep(2)
            assert not cluster.nodes["n1"].groups.is_sharded

            monkeypatch.setattr(RealFiles, "rename", rename)

            await assert_sharded(cluster)

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("has_catalog", [True, False])
def test_recovery_asks_for_a_start_that_finishes_or_undoes_an_interrupted_conversion(tmp_path, has_catalog):
    survivor = tmp_path / "n1"

    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, seed=1) as cluster:
            db = await filled(cluster)
            cluster.nodes["n1"].storage.mark_sharded = lambda: 1 / 0
            await enable(db)
            await asyncio.sleep(1)
        if not has_catalog:
            next(survivor.glob("snapshots/0-*")).unlink()
        with pytest.raises(ChangeRefused, match="start its node once"):
            recover_as_sole_voter(survivor, now_ms=1, random=Random(1))
        async with aegis.open(survivor, peers=["n1", "n2", "n3"]):
            pass

        if has_catalog:
            recover_shards([survivor], now_ms=1, random=Random(1))
        else:
            recover_as_sole_voter(survivor, now_ms=1, random=Random(1))

        async with aegis.open(survivor) as db:
            assert (await contents(db), db.node.groups.is_sharded) == (KEYS, has_catalog)

    run(main())


@quick(
    "options0-sharding0-ChangeRefused-n1 .* single state_machine=",
    "options2-sharding2-InvalidArgument-replication_factor = 26: give 1 to 25",
)
@pytest.mark.parametrize(
    ("options", "sharding", "error", "text"),
    [
        ({"state_machine": Tally}, ONE_SHARD, ChangeRefused, "n1 .* single state_machine="),
        ({}, Sharding(shard_count=0), InvalidArgument, "shard_count = 0: give 1 to "),
        ({}, Sharding(replication_factor=26), InvalidArgument, "replication_factor = 26: give 1 to 25"),
    ],
)
def test_impossible_change_is_refused_with_the_reason(options, sharding, error, text):
    async def main():
        async with aegis.LocalCluster(1, seed=1, **options) as cluster:
            with pytest.raises(error, match=text):
                await enable(cluster.client(), sharding)

    run(main())


@quick("0-ChangeRefused-n2 isn't connected")
@pytest.mark.parametrize(
    ("incarnation", "error", "text"), [(0, ChangeRefused, "n2 isn't connected"), (7, ChangePending, "still joining")]
)
def test_change_is_refused_while_a_new_member_is_absent(incarnation, error, text):
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            db = await filled(cluster)
            await db.add_node("n2", "n2.invalid:1", incarnation=incarnation, wait=False)

            with pytest.raises(error, match=text):
                await enable(db, timeout=1)

    run(main())
