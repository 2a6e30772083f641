"""An SQLiteEngine with random ids, and a cluster whose nodes can run different versions of it."""

import asyncio
import sqlite3
import uuid
from contextlib import asynccontextmanager, closing

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, NotYet, Query, ShardKey, handles
from tests.support.sqlite_clusters import Scripted, declared, running, statuses

APPLY_SECONDS = 0.3  # of virtual time, in which the followers learn of a commit and apply it
NAMES = [*"abcdefghijkl"]


class Pay(Command[tuple[int, str]], frozen=True, tag=3):
    name: ShardKey[str]
    cents: int = 1


class Balance(Query[int], frozen=True, tag=4):
    name: ShardKey[str]
    at_least: int = 0


class Accounts(Scripted):
    """Computes each balance in Python, so that a recording of an outdated state would lose a payment."""

    kind = "accounts"
    schema = "create table t (v unique); create table payments (name, balance check (balance >= 0), id)"
    with_shards = {"shard_by": {"payments": "name"}, "local_tables": ["t"]}  # noqa: RUF012
    fee = 0

    @handles(Pay)
    def pay(self, command):
        row = self.balance(Balance(command.name)) + command.cents - self.fee, uuid.uuid4().hex
        self.db.execute("insert into payments values (?, ?, ?)", [command.name, *row])
        return row

    @handles(Balance)
    def balance(self, query):
        last = "select balance from payments where name = ? order by rowid desc limit 1"
        [balance] = self.db.execute(last, [query.name]).fetchone() or [0]
        if balance < query.at_least:
            raise NotYet(f"only {balance}")
        return balance


def accounts(**members):
    """Return a version of Accounts with these members."""
    return type("Accounts", (Accounts,), members)


class Deployment:
    """A cluster, its client, and the version of the engine that each node runs."""

    def __init__(self, engine, has_shards=False):
        self.first, self.versions, self._files, self._has_shards = engine, {}, {}, has_shards

    def make(self, replica):
        self._files[replica.shard, replica.node] = replica.directory / "engine-state" / "engine.db"
        engine = self.versions.get(replica.node, self.first)
        return (declared(engine) if self._has_shards else engine)()

    async def deploy(self, engine, *nodes):
        for node in nodes or [*self.cluster.nodes]:
            await self.cluster.stop(node)
            self.versions[node] = engine
            await self.cluster.start(node)

    async def lead(self, node):
        if await self.cluster.wait_leader() != node:
            await self.db.transfer_leader(node)

    def file_of(self, node, shard=None):
        return self._files[shard, node]

    def halts(self):
        return [each.repair for each in statuses(self.cluster) if each.repair]

    async def rows(self, table="payments"):
        """Return the rows of all shards, after checking that all replicas have the same, with the same row ids."""
        await asyncio.sleep(APPLY_SECONDS)
        by_shard = {}
        for (shard, node), path in self._files.items():
            if path.exists():
                with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
                    rows = db.execute(f"select rowid, * from {table}").fetchall()
                assert by_shard.setdefault(shard, rows) == rows, f"shard {shard} differs on {node}"
        return [row[1:] for rows in by_shard.values() for row in rows]


@asynccontextmanager
async def deployment(engine=Accounts, size=3, **options):
    it = Deployment(engine, bool(options.get("shards")))
    async with running(aegis.PerReplica(it.make), size, **options) as (it.cluster, it.db):
        yield it
