"""A rolling deploy of an SQLiteEngine whose new command changes a table."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.storage_engine import Command, Query, handles
from tests.support import variants
from tests.support.sqlite_clusters import declared
from tests.support.sqlite_notes import Notes, Write, names_in
from tests.support.tally_clusters import until


class AddLength(Command[None], frozen=True, tag=4):
    pass


class Contents(Query[tuple[str, bytes, list[tuple[str, int | None]]]], frozen=True, tag=5):
    pass


class MeasuredNotes(Notes):
    @handles(AddLength)
    def add_length(self, command):
        self.db.executescript("alter table notes add column length; update notes set length = length(name)")

    @handles(Contents)
    def contents(self, query):
        return self.replica.node, self.digest()[0], self.db.execute("select name, length from notes").fetchall()


@pytest.mark.long
@pytest.mark.parametrize(("shards", "entries"), [(2, 5), *variants.long((None, 5), (None, 100_000))])
async def test_a_new_node_gets_a_table_that_was_changed_after_a_deploy_under_writes(shards, entries):
    """With few `entries` in the log, the new node gets a snapshot. Otherwise it replays the change."""
    versions, written, stop = dict.fromkeys(["n1", "n2", "n3"], Notes), [], asyncio.Event()
    declare = declared if shards else lambda engine: engine
    engine = aegis.PerReplica(lambda replica: declare(versions.get(replica.node, MeasuredNotes))())
    options = {"snapshot_threshold": entries, "trailing_entries": entries, "timeout": 60}

    async def write():
        while not stop.is_set():
            await db.call(Write(name := str(len(written))))
            written.append(name)

    async def more_writes():
        wanted = len(written) + 20
        await until(lambda: len(written) >= wanted)

    async with aegis.LocalCluster(3, state_machine=engine, shards=shards, **options) as cluster:
        db = cluster.client()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())
            for name in versions:
                await more_writes()
                with pytest.raises(aegis.InvalidCommand):
                    await db.call_all(AddLength())
                versions[name] = MeasuredNotes
                await cluster.stop(name)
                await cluster.start(name)
            await more_writes()
            await db.call_all(AddLength())
            await more_writes()
            stop.set()
        before = await db.query_all(Contents())

        await cluster.add_node()
        if shards:
            await Cluster(db).set_replication_factor(4)
            await Cluster(db).wait_at_rest()
            for name in versions:
                await Cluster(db).drain(name)
        else:
            await db.transfer_leader("n4")

        assert await db.query_all(Contents()) == [("n4", digest, rows) for _, digest, rows in before]
        assert all(rows[0][1] == len(rows[0][0]) for *_, rows in before)
        assert await names_in(db) == sorted(written)
