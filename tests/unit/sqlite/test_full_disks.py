"""A replica of an SQLiteEngine that a full disk has halted resumes by itself when there is room."""

import asyncio
import errno
import sqlite3

import pytest

import aegis_replication as aegis
from aegis_replication._server.engines import checkpoints
from aegis_replication.sqlite import SQLiteEngine
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, until  # noqa: F401
from tests.support.sqlite_recorded import Pay, accounts, deployment
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

RESUMES = "as on a full disk. It resumes by itself"


class Disk:
    """Lets one method of the engine find the disk full, on the nodes in `full`."""

    def __init__(self, method):
        self.full, self.failures = set(), 0

        def call(engine, *arguments):
            if engine.replica.node in self.full:
                self.failures += 1
                (error := sqlite3.OperationalError("database or disk is full")).sqlite_errorcode = sqlite3.SQLITE_FULL
                raise error
            return getattr(SQLiteEngine, method)(engine, *arguments)

        self.engine = accounts(**{method: call})


@pytest.mark.promise("A replica of an `SQLiteEngine` that a full disk has halted")
@in_virtual_time
async def test_sole_node_resumes_when_there_is_room():
    disk = Disk("commit")
    async with deployment(disk.engine, 1) as it:
        disk.full.add("n1")
        paying = asyncio.create_task(it.db.call(Pay("a")))
        await until(it.halts)

        disk.full.clear()

        assert (await paying)[0] == 1


@pytest.mark.parametrize(("size", "shards"), [(1, None), (3, None), (3, 1)])
@pytest.mark.parametrize("method", ["begin", "commit"])
@in_virtual_time
async def test_command_is_applied_once_after_all_disks_were_full(size, shards, method):
    disk = Disk(method)
    async with deployment(disk.engine, size, shards=shards) as it:
        await it.db.call(Pay("a"))
        disk.full.update(it.cluster.nodes)
        paying = asyncio.create_task(it.db.call(Pay("a"), timeout=120))
        await until(lambda: any(RESUMES in each for each in it.halts()))
        await asyncio.sleep(40)

        disk.full.clear()

        assert (await paying)[0] == 2
        await until(lambda: not it.halts())
        assert [balance for _, balance, _ in await it.rows()] == [1, 2]
    assert disk.failures <= 12 * size


@in_virtual_time
async def test_shards_that_cannot_be_opened_on_a_full_disk_open_later():
    disk = Disk("open")
    async with deployment(disk.engine, 1, shards=2) as it:
        await it.db.call(Pay("a"))
        disk.full.add("n1")
        await it.deploy(disk.engine)
        await until(lambda: sum(RESUMES in each for each in it.halts()) == 2)

        disk.full.clear()

        assert (await it.db.call(Pay("a"), timeout=30))[0] == 2


@in_virtual_time
async def test_node_without_shards_that_cannot_open_its_file_says_so():
    disk = Disk("open")
    async with deployment(disk.engine, 1) as it:
        disk.full.add("n1")

        with pytest.raises(sqlite3.OperationalError, match="disk is full"):
            await it.deploy(disk.engine)


@in_virtual_time
async def test_snapshot_that_a_full_disk_has_interrupted_is_fetched_again(monkeypatch):
    unpack, errors = checkpoints.unpack, [OSError(errno.ENOSPC, "No space left on device")]

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        return unpack(*arguments)

    monkeypatch.setattr(checkpoints, "unpack", fail_once)
    async with deployment() as it:
        await it.db.call(Pay("a"))
        await it.cluster.stop("n3")
        it.file_of("n3").unlink()

        await it.cluster.start("n3")

        await until(lambda: any(RESUMES in each for each in it.halts()))
        await until(lambda: not it.halts())
        await it.lead("n3")
        assert (await it.db.call(Pay("a")))[0] == 2


@in_virtual_time
async def test_any_other_error_still_halts_until_a_restart():
    def commit(engine):
        if failing:
            raise OSError(errno.EIO, "Input/output error")
        SQLiteEngine.commit(engine)

    failing = False
    async with deployment(accounts(commit=commit), 1, shards=1) as it:
        await it.db.call_all(command("select 1"))
        failing = True
        with pytest.raises(aegis.AegisError):
            await it.db.call(Pay("a"), timeout=1)

        failing = False
        await asyncio.sleep(20)

        assert "restart the node" in it.halts()[0]
