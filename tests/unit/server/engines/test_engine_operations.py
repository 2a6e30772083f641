"""Both kinds of storage engine through restarts, deploys, changes of members, roles, backups and the offline tools."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.cli.main import main
from aegis_replication.cluster import Cluster
from aegis_replication.storage_engine import Command, handles
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally

pytestmark = pytest.mark.usefixtures("small_segments")

both = pytest.mark.parametrize("engine", [Tally, SqliteTally])
layouts = pytest.mark.parametrize("shards", [None, pytest.param(2, marks=pytest.mark.long)])
OPTIONS = {"snapshot_threshold": 4, "trailing_entries": 0, "timeout": 60}


async def add(db, count=10):
    return [await db.call(Add(), key="a") for _ in range(count)][-1]


def run(*words):
    return main([*map(str, words)])


@both
@layouts
async def test_directory_keeps_the_state_and_a_backup_restores_it(engine, shards, tmp_path):
    for total in (10, 20):
        async with aegis.open(tmp_path / "old", state_machine=engine, shards=shards, **OPTIONS) as db:
            assert await add(db) == total
            await db.backup(tmp_path / f"backup{total}")

    await aegis.restore(tmp_path / "backup10", tmp_path / "new", cluster="new")

    for total in (11, 12):
        async with aegis.open(tmp_path / "new", state_machine=engine, **OPTIONS) as db:
            assert await add(db, 1) == total


@layouts
async def test_transactional_engine_restarts_without_a_copy_or_a_replay(shards, tmp_path):
    controls = Controls()
    machine = aegis.PerReplica(lambda replica: SqliteTally(controls))
    for total in (10, 20):
        async with aegis.open(tmp_path, state_machine=machine, shards=shards, **OPTIONS) as db:
            assert (await add(db), controls.calls["add"], controls.calls["checkpoint"]) == (total, total, 0)


@both
async def test_role_read_may_query_but_not_call(engine):
    async with aegis.LocalCluster(1, state_machine=engine, timeout=60) as cluster:
        root = cluster.client(token=await cluster.client().add_user("root", "admin"))
        reader, writer = [cluster.client(token=await root.add_user(role, role)) for role in ("read", "write")]

        await writer.call(Add())
        with pytest.raises(aegis.PermissionDenied):
            await reader.call(Add())
        assert await reader.query(Count()) == 1


@both
@layouts
@pytest.mark.long
async def test_new_member_takes_over_from_a_removed_one(engine, shards):
    async with aegis.LocalCluster(1, state_machine=engine, shards=shards, **OPTIONS) as cluster:
        await add(db := cluster.client())

        await cluster.add_node()
        if shards:
            await Cluster(db).set_replication_factor(1)
            await Cluster(db).decommission("n1")
        else:
            await db.transfer_leader("n2")
            await db.remove_node("n1")
        await cluster.stop("n1")

        assert await add(db) == 20


@both
@layouts
@pytest.mark.long
async def test_sole_survivor_is_recovered(engine, shards, tmp_path):
    async with aegis.LocalCluster(2, state_machine=engine, shards=shards, directory=tmp_path, **OPTIONS) as cluster:
        await add(cluster.client())

    assert await asyncio.to_thread(run, "cluster", "recover", tmp_path / "n1", "--unsafe", "--yes") == 0

    async with aegis.open(tmp_path / "n1", state_machine=engine, **OPTIONS) as db:
        assert await add(db) == 20


@both
@layouts
def test_offline_tools_need_no_engine(engine, shards, tmp_path, capfd):
    data, backup = tmp_path / "data", tmp_path / "backup"
    with sync.open(data, state_machine=engine, shards=shards, **OPTIONS) as db:
        while not [*data.glob("snapshots/[1-9]*.snap")]:
            db.call(Add(), key="a")
        db.backup(backup)

    for command in ("wal verify", "wal dump", "snapshot list"):
        assert run(*command.split(), data) == 0, command
    assert run("snapshot", "dump", max(data.glob("snapshots/*.snap"))) != 0
    assert "holds a 'tally' machine" in capfd.readouterr().err
    assert run("snapshot", "inspect", backup) == 0
    assert run("restore", backup, "--data", tmp_path / "new", "--name", "n1", "--cluster", "new") == 0
    assert run("wal", "set-aside", data, "--yes") == 0
    assert not [*data.glob("machines/*")]


class AddMany(Command[int], tag=1):
    padding: bytes = b""
    times: int = 1


class Peek(Command[int], tag=3): ...


def next_version(engine):
    """Return `engine` with one more field in its command, and one more command."""
    members = {name: member for name, member in vars(engine).items() if not name.startswith("_")}
    members["add"] = handles(AddMany)(
        lambda self, command: max(engine.add(self, command) for _ in range(command.times))
    )
    members["peek"] = handles(Peek)(lambda self, command: 0)
    return type(engine.__name__, engine.__bases__, members)


@both
@layouts
@pytest.mark.long
async def test_new_command_and_field_are_refused_until_every_node_has_them(engine, shards):
    versions = {"n1": engine, "n2": engine}
    machine = aegis.PerReplica(lambda replica: versions[replica.node]())
    async with aegis.LocalCluster(2, state_machine=machine, shards=shards, **OPTIONS) as cluster:
        db = cluster.client()
        for name in versions:
            await add(db, 3)
            if not shards:
                await db.transfer_leader("n1")
            for command in (Peek(), AddMany(times=5)):
                with pytest.raises(aegis.InvalidCommand):
                    await db.call(command, key="a")
            versions[name] = next_version(engine)
            await cluster.stop(name)
            await cluster.start(name)

        assert [await db.call(each, key="a") for each in (Add(), AddMany(times=5), Peek())] == [7, 12, 0]
