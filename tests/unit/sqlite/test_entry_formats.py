"""An SQLiteEngine logs commands only beside release 0.10.0, and its former name is interchangeable afterwards."""

import asyncio
import shutil
import sqlite3
from pathlib import Path
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus import membership, raft
from aegis_replication._core.consensus.changes import raise_format
from aegis_replication._server.node.machine_files import MachineFiles
from aegis_replication.cluster import Cluster
from aegis_replication.sqlite import RecordedSQLiteEngine
from tests.support.previous_founding import previous_founding  # noqa: F401
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    command,
    declared,
    in_virtual_time,
    query,
    running,
    until,
)
from tests.support.sqlite_recorded import NAMES, Accounts, Pay, deployment
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

with_and_without_shards = pytest.mark.parametrize("shards", [None, 1])

LEFT_BY_0_10_0 = Path(__file__).parents[2] / "golden/sqlite-version"


class FormerName(Accounts, RecordedSQLiteEngine):
    pass


@pytest.fixture
def _switch_is_delayed(monkeypatch):
    """Keep all groups in format 15, as an absent member does."""
    for module in membership, raft:
        monkeypatch.setattr(module, "raise_format", lambda now, infos, limit: raise_format(now, infos, min(limit, 15)))


async def is_recorded(db):
    """Return whether a command's result is from a recording. Otherwise, its handler runs when its entry is applied."""
    is_recording = command(lambda engine: engine.db.is_recording)
    return all(await db.call_all(is_recording))


@with_and_without_shards
@pytest.mark.usefixtures("_switch_is_delayed")
@pytest.mark.usefixtures("previous_founding")
@in_virtual_time
async def test_new_cluster_records_before_its_switch(shards):
    async with running(Accounts, 3, shards=shards) as (_, db):
        assert await is_recorded(db)


@with_and_without_shards
@pytest.mark.usefixtures("_switch_is_delayed")
@pytest.mark.usefixtures("previous_founding")
@in_virtual_time
async def test_cluster_from_a_backup_with_logged_commands_records_before_its_switch(shards, tmp_path):
    engine = declared(Accounts) if shards else Accounts
    async with aegis.open(tmp_path / "old", state_machine=engine, shards=shards, format_highest=15) as db:
        assert not await is_recorded(db)
        await db.backup(tmp_path / "backup")

    await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="new")

    async with aegis.open(tmp_path / "new", state_machine=engine) as db:
        assert await is_recorded(db)


@pytest.mark.usefixtures("_switch_is_delayed")
@in_virtual_time
async def test_directory_of_the_previous_release_logs_commands_before_its_switch(tmp_path):
    async with aegis.open(tmp_path, state_machine=Accounts):
        pass
    shutil.copy(LEFT_BY_0_10_0, tmp_path)

    async with aegis.open(tmp_path, state_machine=Accounts) as db:
        assert not await is_recorded(db)


@pytest.mark.usefixtures("previous_founding")
@in_virtual_time
async def test_held_cluster_logs_commands_and_records_and_splits_after_its_switch(tmp_path):
    async with running(Accounts, directory=tmp_path, shards=1, format_highest=15) as (_, db):
        await asyncio.gather(*(db.call(Pay(name)) for name in NAMES))
        await Cluster(db).split(await db.shard_of("a"), at="f", wait=False)
        assert not await is_recorded(db)
        await asyncio.sleep(5)
        assert len(await db.shard_map()) == 1
    shutil.copy(LEFT_BY_0_10_0, tmp_path / "n1")

    async with running(Accounts, directory=tmp_path, shards=1) as (_, db):
        await asyncio.sleep(10)
        assert len(await db.shard_map()) == 2
        assert await is_recorded(db)
        assert sum(rows for [[rows]] in await db.query_all(query("select count(*) from payments"))) == len(NAMES)


@in_virtual_time
async def test_own_cursor_that_has_run_before_the_switch_is_refused_after_it(tmp_path):
    def insert(engine):
        sqlite3.Cursor(engine.db).execute("insert into t values (null)")

    async with running(Accounts, directory=tmp_path, format_highest=15) as (_, db):
        await db.call(command(insert))
    shutil.copy(LEFT_BY_0_10_0, tmp_path / "n1")

    with patch.object(membership, "raise_format", lambda now, *_: now):
        async with running(Accounts, directory=tmp_path) as (cluster, db):
            await db.call(command(insert))
            membership.raise_format = raise_format
            raft = cluster.nodes["n1"].replica().raft
            raft.limit_format(17)  # a change, after which the leader looks again
            raft.hold_format(17)
            await db.call(command("select 1"))
            await until(lambda: raft.configuration.format == 16)

            with pytest.raises(aegis.InvalidCommand, match="wouldn't be recorded"):
                await db.call(command(insert))


# --- the former name ---


@in_virtual_time
async def test_directory_of_the_former_name_records_in_format_15_under_either_name(tmp_path):
    for engine in FormerName, Accounts:
        async with aegis.open(tmp_path, state_machine=engine, format_highest=15) as db:
            assert await is_recorded(db)


@with_and_without_shards
@pytest.mark.parametrize(("old", "new"), [(FormerName, Accounts), (Accounts, FormerName)])
@in_virtual_time
async def test_members_with_either_name_join_and_lead_in_format_16(old, new, shards):
    async with deployment(old, size=2, shards=shards) as it:
        await it.db.call(Pay("a"))
        await it.deploy(new, "n2")
        it.first = new
        await it.cluster.add_node()
        await it.lead("n3")
        await it.db.call(Pay("a"))

        assert (len(await it.rows()), it.halts()) == (2, [])


@in_virtual_time
async def test_member_with_the_new_name_logs_no_command_for_members_that_record_in_format_15():
    async def pay_through_n3():
        await it.lead("n3")  # it may decline
        await it.db.call(Pay("a"))

    async with deployment(FormerName, size=2, format_highest=15) as it:
        it.first = Accounts
        await it.cluster.add_node()

        with pytest.raises(aegis.AegisError):
            await pay_through_n3()

        assert await it.rows() == []


@in_virtual_time
async def test_node_starts_after_a_crash_between_the_files_that_name_its_base(tmp_path):
    def crash_if_base_is_named(files):
        if (files._root / "recorded").exists():
            raise SystemError

    with patch.object(MachineFiles, "_sync_names", crash_if_base_is_named), pytest.raises(SystemError):
        async with aegis.open(tmp_path, state_machine=declared(FormerName), shards=1):
            pass

    async with aegis.open(tmp_path, state_machine=declared(FormerName), shards=1) as db:
        assert (await db.call(Pay("a")))[0] == 1
