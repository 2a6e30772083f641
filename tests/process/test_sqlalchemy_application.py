"""One SQLAlchemy application goes through the manual's procedures, which overlap, under writes and kills."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import asynccontextmanager, closing
from itertools import count
from random import Random

import pytest
from sqlalchemy import create_engine

import aegis_replication as aegis
from tests.process import invoicing
from tests.process.invoicing import Base, Invoicing, LineIn
from tests.support.orm import add_revision
from tests.support.sqlite_clusters import tables_in
from tests.support.waiting import HUNG_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.extended, pytest.mark.usefixtures("small_segments")]

CUSTOMERS = [f"c{number}" for number in range(100)]
INVOICES, WRITERS = 2000, 3
REBUILDS = ("customers", "plan"), ("invoices", "customer")  # each is a parent, and its column becomes NOT NULL


class Model:
    """The rows that the acknowledged writes leave. No outcome is unknown, because every call waits for its answer."""

    def __init__(self):
        self.plans = {"basic"}
        self.balances = dict.fromkeys(CUSTOMERS, 0)
        self.lines = {id: (id, CUSTOMERS[id % len(CUSTOMERS)], id, "tea") for id in range(1, INVOICES + 1)}
        self.billed = Counter(customer for _, customer, _, _ in self.lines.values())
        self.used_ids = {*self.lines}
        self.writes = 0

    def tables(self):
        return {
            "plans": sorted((code,) for code in self.plans),
            "customers": sorted((name, "basic", self.balances[name], self.billed[name]) for name in CUSTOMERS),
            "invoices": sorted((invoice, customer) for _, customer, invoice, _ in self.lines.values()),
            "lines": sorted(self.lines.values()),
        }

    def save(self, path):
        engine = create_engine(f"sqlite:///{path}")
        Base.metadata.create_all(engine)
        with engine.begin() as connection:
            for name, rows in self.tables().items():
                connection.execute(Base.metadata.tables[name].insert().values(rows))
            connection.exec_driver_sql(invoicing.COUNT_INVOICES)
        engine.dispose()

    async def bill(self, db, customer):
        line = await db.machine(Invoicing).bill(customer, LineIn(item="cake"))
        assert line.invoice not in self.used_ids
        self.used_ids.add(line.invoice)
        self.lines[line.invoice] = line.id, customer, line.invoice, "cake"
        self.billed[customer] += 1
        return line.invoice

    async def write(self, db, random):
        customer, other = random.sample(CUSTOMERS, 2)
        invoice = await self.bill(db, customer)
        if random.random() < 0.4:  # frees the highest id, which a rebuild or a split must not hand out again
            await db.machine(Invoicing).void(customer, invoice)
            del self.lines[invoice]
        if random.random() < 0.3:
            tx = await aegis.TransactionCoordinator(db, timeout=HUNG_SECONDS).begin()
            await tx.execute(Invoicing.pay.request(customer, -1))
            await tx.execute(Invoicing.pay.request(other, 1))
            await tx.commit()
            self.balances[customer] -= 1
            self.balances[other] += 1
        self.writes += 1

    @asynccontextmanager
    async def under_writes(self, db):
        """Write before, during and after the block, and then compare all rows."""

        async def keep_writing(random):
            while not is_done:
                await self.write(db, random)
                await asyncio.sleep(0.05)

        async def let_write():
            enough = self.writes + 10
            await asyncio.to_thread(until, "the writes go on", lambda: self.writes >= enough)

        is_done = False
        async with asyncio.TaskGroup() as writers:
            for number in range(WRITERS):
                writers.create_task(keep_writing(Random(self.writes + number)))
            await let_write()
            yield
            await let_write()
            is_done = True
        assert merged(await db.query_all(Invoicing.tables.request())) == self.tables()


def merged(shards):
    """Return the sorted rows of all shards, with the shared table once."""
    assert all(shard["plans"] == shards[0]["plans"] for shard in shards)
    tables = {name: sorted(row for shard in shards for row in shard[name]) for name in Base.metadata.tables}
    return tables | {"plans": sorted(shards[0]["plans"])}


def assert_is_of_one_moment(tables):
    """Check a copy that was taken during writes: it has whole commands and whole transactions."""
    assert sum(balance for _, _, balance, _ in tables["customers"]) == 0
    assert tables["invoices"] == sorted((invoice, customer) for _, customer, invoice, _ in tables["lines"])
    assert [id for id, _ in tables["invoices"][:INVOICES]] == [*range(1, INVOICES + 1)]


def crash(cluster, shard, *, leader):
    """Kill and restart the leader of a shard, or one of its followers."""

    def holders():
        replicas = {name: report.group(shard) for name, report in cluster.reports().items()}
        return [name for name, replica in replicas.items() if replica and replica.is_leader == leader]

    node = cluster.nodes[until("the shard has such a replica", holders)[0]]
    node.kill()
    node.start()
    cluster.wait_answering(node.node, timeout=HUNG_SECONDS)


def damage_and_await_repair(cluster):
    """Change the rows of a follower's file, and wait until it has fetched the right ones."""
    shard = cluster.wait_at_rest().shards[0]
    follower = next(name for name in shard.voters if name != shard.leader)
    path = cluster.nodes[follower].directory / f"machines/{shard.id}/engine-state/engine.db"
    with closing(sqlite3.connect(path, timeout=HUNG_SECONDS)) as db, db:
        db.execute("update lines set item = 'damaged' where item = 'tea'")
    until("the damaged replica is set aside", lambda: [*path.parents[2].glob("outvoted/outvoted-*")])


async def test_all_rows_are_right_after_rebuilds_splits_damage_and_a_restore(cluster_of, tmp_path, monkeypatch):
    monkeypatch.setenv("INVOICING_MIGRATIONS", str(tmp_path))
    monkeypatch.setattr(Invoicing, "migrations", tmp_path)
    for number, (table, column) in zip(count(1), REBUILDS):
        rebuild = f"with op.batch_alter_table('{table}') as t: t.alter_column('{column}', nullable=False)"
        add_revision(tmp_path, number, rebuild)
    (model := Model()).save(tmp_path / "app.db")
    cluster = cluster_of(options=("--state-machine", f"{invoicing.__name__}:Invoicing"))
    for name, node in cluster.nodes.items():
        where = {"cluster": "tests", "node_id": name, "nodes": [*cluster.nodes]}
        await aegis.restore(tmp_path / "app.db", node.directory, state_machine=Invoicing, **where)
    await asyncio.to_thread(cluster.start_and_wait)

    async with aegis.connect(cluster.url, timeout=HUNG_SECONDS) as db:
        operator, (first,) = aegis.Cluster(db), await db.shard_map()

        async def split_and_rebuild():
            await operator.split(first.id, timeout=HUNG_SECONDS)
            await db.call_all(Invoicing.upgrade.request("r2"))

        async with model.under_writes(db):
            rebuild = db.call_all(Invoicing.upgrade.request("r1"))
            await asyncio.gather(rebuild, asyncio.to_thread(crash, cluster, first.id, leader=True))
        async with model.under_writes(db):
            killing = asyncio.to_thread(crash, cluster, first.id, leader=False)
            await asyncio.gather(split_and_rebuild(), db.backup(tmp_path / "split.backup"), killing)
        async with model.under_writes(db):
            await asyncio.to_thread(damage_and_await_repair, cluster)
        async with model.under_writes(db):
            cluster.add("n4").start()
            await db.call_all(Invoicing.offer.request("gold"))
            model.plans.add("gold")
            await asyncio.to_thread(crash, cluster, first.id, leader=True)
            await asyncio.to_thread(cluster.wait_at_rest)
        await db.export_sqlite(tmp_path / "export.db")
    shards = (await asyncio.to_thread(cluster.wait_at_rest)).shards
    await asyncio.to_thread(cluster.wait_caught_up)
    cluster.stop()

    assert merged([tables_in(tmp_path / "export.db")]) == model.tables()
    for number in range(3):
        files = [cluster.directory / each.voters[number] / f"machines/{each.id}/engine-state" for each in shards]
        assert merged([tables_in(each / "engine.db") for each in files]) == model.tables()
    await aegis.restore(tmp_path / "split.backup", tmp_path / "restored", cluster="restored")
    async with aegis.open(tmp_path / "restored", state_machine=Invoicing, timeout=HUNG_SECONDS) as db:
        assert {head for (head,) in await db.call_all(Invoicing.upgrade.request("r2"))} == {"r2"}
        assert_is_of_one_moment(merged(await db.query_all(Invoicing.tables.request())))
