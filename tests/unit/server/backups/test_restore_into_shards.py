"""Tests of `aegis.restore(shards=...)`, which turns a backup without shards into a sharded cluster."""

import asyncio
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.cli.main import main
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ConfigError, InvalidArgument
from tests.support import variants
from tests.support.stored_shards import KEYS, _quick_disks, at_rest, contents, fill, started  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

GOLDEN = Path(__file__).parents[3] / "golden"
NAMES = ("r1", "r2", "r3", "r4")


class Tally(aegis.StateMachine):
    total: int = 0

    @aegis.command
    def add(self) -> int:
        self.total += 1
        return self.total


@dataclass
class User:
    city: str


def users_of(db):
    return db.collection("users/", User, key=int, indexes=[aegis.Index("city")])


async def versions_of(db):
    """Return the version of each key but the status keys of the index, which a restore flags."""
    is_status = re.compile(rb"__aegis__/index/.*\0[0-9a-f]").fullmatch
    return {item.key: item.version async for item in db.scan() if not is_status(item.key)}


async def back_up_keys(file, **options):
    async with aegis.open(**options) as db:
        if not options:
            await fill(db)
        await db.backup(file)


async def back_up_everything(file):
    """Write a backup with each kind of data, and return the versions of its keys and the admin's token."""
    async with aegis.open(machines=[Tally]) as db:
        await fill(db)
        await db.cluster_settings(value_bytes=4096)
        await db.crdt("visits", "PNCounter").increment(5)
        await users_of(db).build_indexes()
        await db.queue("mail", str).put("hello")
        token = await db.add_user("root", "admin")
        async with db.lease(ttl=20) as lease:
            for number in range(8):
                await db.instance(Tally, str(number)).add()
                await users_of(db).put(number, User("York" if number % 2 else "Hull"))
                await db.put(f"brief/ttl/{number}", "", ttl=20)
                await db.put(f"brief/leased/{number}", "", lease=lease)
            await db.backup(file)
            return await versions_of(db), token


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "store", "count"),
    [
        ({"shards": 3}, "memory", 3),
        ({"strategy": "range"}, "memory", 1),
        pytest.param({"shards": 3}, "disk", 3, marks=pytest.mark.long),
    ],
)
def test_restored_shards_hold_every_kind_of_data(tmp_path, options, store, count):
    async def check():
        versions, token = await back_up_everything(tmp_path / "backup")

        restored = await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new", **options)

        async with aegis.open(tmp_path / "new", machines=[Tally], token=token, store=store) as db:
            overview = await at_rest(db)
            assert (restored.shards, len(overview.shards)) == ((2,), count)
            assert overview.sharding.strategy == options.get("strategy", "hash")
            assert await versions_of(db) == versions
            assert await db.put("later", "") > max(versions.values())
            assert [await db.instance(Tally, str(number)).add() for number in range(8)] == [2] * 8
            assert [entry.key for entry in await users_of(db).find(city="York")] == [1, 3, 5, 7]
            assert (await db.queue("mail", str).get(timeout=5)).value == "hello"
            assert await db.crdt("visits", "PNCounter").value() == 5
            assert [user.name for user in await db.users()] == ["root"]
            assert (await db.cluster_settings()).value_bytes == 4096
            await asyncio.sleep(25)
            assert await db.count(prefix="brief/") == 0

    run(check())


@pytest.mark.long
def test_sessions_are_restored_into_the_first_shard(tmp_path):
    async def restore():
        await back_up_keys(tmp_path / "backup")
        await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new", shards=2)
        async with aegis.open(tmp_path / "new") as db:
            await at_rest(db)
            return db.node.replica(2).machine.session_count

    assert run(restore()) == 1


@pytest.mark.long
def test_backup_of_a_cluster_that_enabled_shards_keeps_them(tmp_path):
    async def check():
        async with aegis.open() as db:
            await fill(db)
            await Cluster(db).enable_shards(3)
            await db.backup(tmp_path / "backup")
        for name in NAMES[:2]:
            await aegis.restore(tmp_path / "backup", tmp_path / name, cluster="local", node_id=name, nodes=NAMES[:2])

        async with started(tmp_path, *NAMES[:2]) as db:
            assert (len((await at_rest(db)).shards), await contents(db)) == (3, KEYS)

    run(check())


@pytest.mark.long
def test_initial_voters_share_the_restored_shards(tmp_path):
    async def check():
        await back_up_keys(tmp_path / "backup")
        for name in NAMES:
            await aegis.restore(
                tmp_path / "backup", tmp_path / name, cluster="local", node_id=name, nodes=NAMES, shards=4
            )

        async with started(tmp_path, *NAMES) as db:
            overview = await at_rest(db)
            assert [(row.replicas, row.leaders) for row in overview.nodes] == [(3, 1)] * 4
            assert await contents(db) == KEYS

    run(check())


@pytest.mark.long
def test_voters_restored_with_different_counts_get_different_cluster_ids(tmp_path):
    async def cluster_id(name, shards):
        await aegis.restore(
            tmp_path / "backup", tmp_path / name, cluster="new", node_id=name, nodes=NAMES, shards=shards
        )
        async with aegis.open(tmp_path / name, node_id=name, peers=NAMES) as db:
            return db.node.replica(0).raft.configuration.origin

    run(back_up_keys(tmp_path / "backup"))

    assert run(cluster_id("r1", 4)) == run(cluster_id("r2", 4)) != run(cluster_id("r3", 5))


def test_command_shards_the_golden_backup(tmp_path, capsys):
    async def read():
        async with aegis.open(tmp_path / "new") as db:
            return len((await at_rest(db)).shards), await db.count(), await db.crdt("visits", "PNCounter").value()

    where = ["--data", str(tmp_path / "new"), "--name", "n1", "--cluster", "new"]
    assert main(["restore", str(GOLDEN / "objects-3.backup"), *where, "--shards", "2"]) == 0

    assert "aegis shard map" in capsys.readouterr().err
    assert run(read()) == (2, 1, 6)


@variants.quick(
    "source0-options0-InvalidArgument-already sharded. Restore it without --shards",
    "source1-options1-InvalidArgument-single state machine, Tally",
    "source3-options3-ConfigError-give 'hash' or 'range'",
    "source5-options5-ConfigError-shard_count = 300",
)
@pytest.mark.parametrize(
    ("source", "options", "error", "text"),
    [
        ({"shards": 2}, {"shards": 4}, InvalidArgument, "already sharded. Restore it without --shards"),
        ({"state_machine": Tally}, {"strategy": "range"}, InvalidArgument, "single state machine, Tally"),
        ({}, {"shards": 0}, ConfigError, "from 1 to 256"),
        ({}, {"strategy": "ring"}, ConfigError, "give 'hash' or 'range'"),
        ({}, {"shards": "many"}, ConfigError, "give a number such as 16, 'auto'"),
        ({}, {"shards": 300, "strategy": "range"}, ConfigError, "shard_count = 300"),
        ({}, {"nodes": ["n1", "n2"]}, InvalidArgument, "no shards to distribute: add --shards"),
    ],
)
def test_impossible_restore_is_refused_and_leaves_no_directory(tmp_path, source, options, error, text):
    run(back_up_keys(tmp_path / "backup", **source))

    with pytest.raises(error, match=text):
        run(aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new", **options))

    assert not (tmp_path / "new").exists()
