"""Record an SQLiteEngine with `shard_by` in the middle of its work, with backups; see archives.py and power_cuts.py.

    RELEASE/.venv/bin/python -m tests.golden.make_declared_engine tests/golden

It needs release 0.11.0, whose splits copy a shard early, and then prune both halves. Each stage has a sole node and a
cluster of three. In a cluster, the engines of n2 and n3 lack the stage's entries, and n1 has lost nothing.

| Stage | The directories hold | The backup holds |
| --- | --- | --- |
| unapplied | each kind of recording, which the sole node's engine lacks too | their rows: a backup has no log |
| prepared | a part of a transaction that is prepared, and undecided | the same |
| committed | a part that is still prepared, although the other shard has committed | the same |
| copying | an ordered split, whose early copy has followed some commands | no copy; a restore drops the order |
| frozen | a shard between `Split` and `Release`, whose early copy the new shard has taken | the same |
| pruning | two halves that have pruned two tables and a part of the next, between commands | the same |
"""

import asyncio
import sqlite3
import uuid
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, ClassVar
from unittest.mock import Mock, patch

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, ShardKey, handles
from tests.golden.archives import record, write_answers
from tests.golden.power_cuts import IDLE_SECONDS, PowerCut, Tables, tables_of

CUSTOMERS = [f"customer {number}" for number in range(24)]
LAST_NOTED = CUSTOMERS[1]  # its key stays in the first shard
SIZES = 1, 3
FIRST_SHARD = 2
PRUNING_STEPS = 5

_CORE, _TRANSACTIONS = "aegis_replication._core", "aegis_replication._client.transactions"


class Place(Command[int], frozen=True, tag=1):
    """Add an order, and return its id. An empty item fails after its row was inserted."""

    customer: ShardKey[str]
    item: str


class Note(Command[None], frozen=True, tag=2):
    """Add notes, and change the last one by its hidden row id, which depends on how far a pruning is."""

    customer: ShardKey[str]
    count: int


class Vary(Command[None], frozen=True, tag=3):
    """Run the kinds of statement and block that the other commands lack."""

    customer: ShardKey[str]


class Amend(Command[None], frozen=True, tag=4):
    """Write the table and the column that MIGRATION adds."""

    customer: ShardKey[str]


class Script(Command[None], frozen=True, tag=5):
    sql: str


class Shop(SQLiteEngine):
    kind = "shop"
    schema = """
        create table items (title text primary key, price real);
        create table Ämter (id integer primary key);
        create table staff (name text, office integer references Ämter on delete cascade);
        create table cursors (name text primary key, position integer);
        create table customers (
            name text primary key, orders integer not null default 0, since text default current_timestamp
        ) without rowid;
        create table orders (
            id integer primary key autoincrement, customer text references customers, item text, code text
        );
        create index by_customer on orders (customer);
        create trigger counting after insert on orders begin
            update customers set orders = orders + 1 where name = new.customer;
        end;
        create trigger discounting after delete on orders begin
            update customers set orders = orders - 1 where name = old.customer;
        end;
        create table notes (customer text, text text);
        create table Übersicht (Имя text, Δ text, δ check (δ is not -1), unique (Имя, Δ));
    """
    shard_by: ClassVar = {
        **dict.fromkeys(["items", "Ämter", "staff"]),
        **dict.fromkeys(["orders", "notes", "Änderungen"], "customer"),
        "customers": "name",
        "Übersicht": "Имя",
    }
    local_tables = ("cursors",)

    @handles(Place)
    def place(self, command):
        self.db.execute("insert or ignore into customers (name) values (?)", [command.customer])
        values = command.customer, command.item, uuid.uuid4().hex[:8]  # so only a replay makes the same row
        placed = self.db.execute("insert into orders (customer, item, code) values (?, ?, ?)", values)
        if not command.item:
            raise aegis.CommandFailed("Empty", "name an item")
        return placed.lastrowid

    @handles(Note)
    def note(self, command):
        add, name = "insert into notes values (?, ?)", command.customer
        self.db.executemany(add, [(name, f"note {number}") for number in range(1, command.count)])
        last = self.db.execute(add, [name, "draft"]).lastrowid
        self.db.execute("update notes set text = 'last' where customer = ? and rowid = ?", [name, last])

    @handles(Vary)
    def vary(self, command):
        db, name, add = self.db, command.customer, "insert into Übersicht values (?, ?, ?)"
        db.executemany(add, [(name, type(each).__name__, each) for each in (None, 2**63 - 1, 0.1, "É", b"\xff\0")])
        db.execute("insert or ignore into Übersicht values (?1, 'int', 0), (?1, 'not ignored', 0)", [name])
        upsert = "insert into Übersicht values (:name, 'sum', :add) on conflict (Имя, Δ) do update set δ = δ + :add"
        db.executemany(upsert, [{"name": name, "add": each} for each in (1, 2, 4)])
        db.execute("replace into Übersicht values (?, 'str', 'replaced')", [name])
        self._catch_violations(name)
        self._nest_blocks(name)
        dates = "datetime('now')", "date('now', '+30 days')", "strftime('%H:%M:%f')", "julianday()", "current_date"
        for each in dates:
            db.execute(f"insert into Übersicht values (?, ?, {each})", [name, each])
        db.execute("delete from orders where customer = ? and item = 'tea' returning id", [name]).fetchall()

    def _catch_violations(self, name: str) -> None:
        for violation in (
            "insert into Übersicht values (?1, 'aborted', 0), (?1, 'int', 0)",
            "insert or fail into Übersicht values (?1, 'before the failure', 0), (?1, 'int', 0)",
            "insert into Übersicht values (?1, 'checked', -1)",
            "update customers set orders = null where name = ?1",
            "delete from customers where name = ?1",
        ):
            with suppress(sqlite3.IntegrityError):
                self.db.execute(violation, [name])
                raise AssertionError(f"{violation} has succeeded")

    def _nest_blocks(self, name: str) -> None:
        add = "insert into orders (customer, item) values (?, ?)"
        with self.db:
            self.db.execute(add, [name, "before the inner block"])
            with suppress(KeyError), self.db:
                with self.db:
                    self.db.execute(add, [name, "undone"])
                raise KeyError
            self.db.execute(add, [name, "after the inner block"])

    @handles(Amend)
    def amend(self, command):
        self.db.execute("insert into Änderungen (customer, Größe) values (?, 1)", [command.customer])
        self.db.execute("update orders set state = 'paid' where customer = ? and item = 'café'", [command.customer])

    @handles(Script)
    def script(self, command):
        self.db.executescript(command.sql)

    @handles(Tables)
    def tables(self, query):
        return tables_of(self.db)


FIRST_ROWS = """
    insert into items values ('tea', 2.5), ('milk', 1);
    insert into Ämter values (1);
    insert into staff values ('ada', 1), ('bob', 1);
    insert into cursors values ('feed', 7)"""
MIGRATION = """
    alter table orders add column state text default 'open';
    create table Änderungen (id integer primary key autoincrement, customer text, Größe integer);
    create index Übersicht_δ on Übersicht (δ);
    alter table notes rename column text to Ёлка"""
SHARED_CHANGES = "update items set price = 2 * price; drop table Ämter"  # 0.11.0 lets the drop delete all of `staff`


async def write_first(db: aegis.Client) -> None:
    await db.call_all(Script(FIRST_ROWS))
    for customer in CUSTOMERS:
        for command in Place(customer, "tea"), Place(customer, "milk"), Note(customer, 2):
            await db.call(command)
        await asyncio.sleep(0.02)  # snapshots are written between turns


async def write_some(db: aegis.Client, item: str) -> None:
    for customer in CUSTOMERS[:6]:
        await db.call(Place(customer, item))
        await db.call(Note(customer, 1))


async def commit_orders(db: aegis.Client) -> None:
    tx = await aegis.TransactionCoordinator(db).begin()
    for customer in CUSTOMERS[:6]:
        await tx.execute(Place(customer, "in a transaction"))
    await tx.commit()


# --- the stages. Each keeps its cluster in one state, and yields the rows that this must end with ---


@asynccontextmanager
async def unapplied(db: aegis.Client, _: PowerCut) -> AsyncIterator[Any]:
    for customer in CUSTOMERS[:6]:
        await db.call(Place(customer, "café"))
    await db.call(Place("a new customer", "soap"))
    with suppress(aegis.CommandFailed):
        await db.call(Place(CUSTOMERS[0], ""))
    await db.call(Note(CUSTOMERS[0], 70))  # more rows than one step holds
    await asyncio.gather(*(db.call(Vary(customer)) for customer in CUSTOMERS[:6]))  # several recordings in an entry
    await db.call_all(Script(MIGRATION))
    for customer in CUSTOMERS[:6]:
        await db.call(Amend(customer))
    await db.call_all(Script(SHARED_CHANGES))
    await commit_orders(db)
    yield await db.query_all(Tables())


@asynccontextmanager
async def prepared(db: aegis.Client, _: PowerCut) -> AsyncIterator[Any]:
    before = await db.query_all(Tables())
    with (
        patch(f"{_CORE}.assembly.resolver._overdue", return_value=()),
        patch(f"{_TRANSACTIONS}.resolution.TransactionResolver.add"),
        patch(f"{_TRANSACTIONS}.commits.ReservedSequence.write", return_value=Mock(future=asyncio.Future())) as commit,
    ):
        work = asyncio.create_task(commit_orders(db))
        await asyncio.sleep(IDLE_SECONDS)
        assert commit.called
        yield before
        work.cancel()
        await asyncio.wait([work])


@asynccontextmanager
async def committed(db: aegis.Client, _: PowerCut) -> AsyncIterator[Any]:
    after = []
    with (
        patch(f"{_CORE}.assembly.resolver._overdue", return_value=()),
        patch(f"{_TRANSACTIONS}.resolution.TransactionResolver.add"),
    ):
        await commit_orders(db)
        yield after
    after += await db.query_all(Tables())  # which waits for the resolution


@asynccontextmanager
async def copying(db: aegis.Client, cut: PowerCut) -> AsyncIterator[Any]:
    with patch(f"{_CORE}.sharding.splitter.Splitter._propose", return_value=False) as propose:
        await aegis.Cluster(db).split(FIRST_SHARD, wait=False)
        while not propose.called:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await write_some(db, "during the copy")
        yield await db.query_all(Tables())
        assert all(any(node.glob("machines/2/engine-temporary-*/engine.db")) for node in cut.path.iterdir())


@asynccontextmanager
async def frozen(db: aegis.Client, cut: PowerCut) -> AsyncIterator[Any]:
    await write_some(db, "before the split")
    before = await db.query_all(Tables())
    with patch(f"{_CORE}.sharding.splitter.are_children_durable", return_value=False):
        await aegis.Cluster(db).split(FIRST_SHARD)
        yield before
        assert len([*cut.path.glob("n1/machines/*/engine-state")]) == 2


@asynccontextmanager
async def pruning(db: aegis.Client, cut: PowerCut) -> AsyncIterator[Any]:
    splitter = resolve_name(f"{_CORE}.engines.shards.recorded_pruning:RecordedSplitter")
    prune, steps, allowed = splitter._prune, Counter(), 0

    def prune_if_allowed(self: Any) -> bool:
        has_pruned = steps[self._replica.group] < allowed and prune(self)
        steps[self._replica.group] += has_pruned
        return has_pruned

    with (
        patch.object(splitter, "_prune", prune_if_allowed),
        patch(f"{_CORE}.engines.shards.recorded_pruning.PRUNES_PER_ENTRY_MAX", 1),
    ):
        await db.call(Note(LAST_NOTED, 1))
        await aegis.Cluster(db).split(FIRST_SHARD)
        await cut.lose_later_commits("n2", "n3")  # also those of the new shard
        # The last note belongs to the other half, so the new shard's next row id shows whether it has pruned early.
        assert await db.shard_of(LAST_NOTED) == FIRST_SHARD
        while allowed < PRUNING_STEPS:
            await write_some(db, f"before step {allowed + 1}")
            allowed += 1
            while [*steps.values()] != [allowed] * 2:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await write_some(db, "after the last step")
        yield await db.query_all(Tables())


STAGES = {each.__name__: each for each in (unapplied, prepared, committed, copying, frozen, pruning)}
SPLITTING = "copying", "frozen", "pruning"


async def fill_case(path: Path, stage: str, size: int) -> None:
    shards = aegis.Sharding(shard_count=1 if stage in SPLITTING else 2, replication_factor=size)
    with PowerCut(path) as cut:
        async with cut.cluster(size, Shop, shards=shards, snapshot_threshold=20) as cluster:
            await write_first(cluster.client())
        async with cut.cluster(size, Shop) as cluster:  # which saves no further snapshot
            await (db := cluster.client()).query_all(Tables())
            await cut.lose_later_commits(*["n1"] if (stage, size) == ("unapplied", 1) else ["n2", "n3"])
            async with STAGES[stage](db, cut) as answers:
                await cut.strike()
                if size == 1:
                    await db.backup(path.with_suffix(".backup"))
            write_answers(path, answers)


async def fill(root: Path) -> None:
    for stage in STAGES:
        for size in SIZES:
            await fill_case(root / f"{stage}-{size}", stage, size)


if __name__ == "__main__":
    record(declared_engine=fill)
