"""Correct calls, which both type checkers must accept with exactly these types. This file is never run."""

# pyright: strict

import sqlite3
from collections.abc import Mapping
from datetime import timedelta
from decimal import Decimal
from typing import Any, NewType, assert_type

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.crdt import Bag, GCounter, LWWMap, MinRegister, ORMap, ORSet, PNCounter, Text
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import StorageEngine, handles
from tests.typing.subjects import Cancel, Find, Inventory, Order, Place, TextCodec, Votes, Warehouse

UserId = NewType("UserId", int)


async def options(level: aegis.ReadLevel) -> None:
    async with aegis.open("data", election_timeout=(150, timedelta(seconds=1)), consistency_level="all") as db:
        await db.put("k", "v", consistency="all")
        assert_type(await db.get("k", consistency=level, replica="any"), aegis.KeyValue | None)
    async with aegis.LocalCluster(3, heartbeat_interval=10, machines=[Inventory]) as cluster:
        assert_type(cluster.client(), aegis.Client)


async def queues(db: aegis.Client, blocking: sync.Client) -> None:
    numbers = db.queue("numbers", int)
    assert_type(numbers, aegis.Queue[int])
    assert_type(await db.queue("orders", Order).get(), aegis.Job[Order] | None)
    assert_type([job.value for job in blocking.queue("orders", Order)], list[Order])


async def typed_keys(db: aegis.Client, blocking: sync.Client) -> None:
    lines = db.collection("lines/", Order, key=tuple[str, int])
    assert_type(lines, aegis.Collection[Order, tuple[str, int]])
    assert_type(await lines.find(item="cup", limit=5), aegis.EntryPage[Order, tuple[str, int]])
    assert_type(
        blocking.collection("o/", Order, indexes=[aegis.Index("item")]).find_one(item="cup"), aegis.Entry[Order] | None
    )
    assert_type(await lines.list(prefix=("York",)), aegis.EntryPage[Order, tuple[str, int]])
    assert_type([entry.key for entry in await lines.list()], list[tuple[str, int]])
    assert_type(await lines.take(("York", 1)), Order | None)
    assert_type(list(lines.mirror()), list[tuple[str, int]])
    assert_type(await lines.watch().get(timeout=1), aegis.EntryChange[Order, tuple[str, int]] | None)
    assert_type(await db.collection("hits/", int, key=int).increment(1, ttl=timedelta(minutes=1)), int)
    assert_type(await db.collection("hits/", int, key=UserId).get(UserId(1)), int | None)
    assert_type(blocking.collection("orders/", Order, key=int).list().items[0].key, int)
    assert_type([item.key for item in await aegis.connect(["n1", "n2"]).list()], list[bytes])


async def collections(db: aegis.Client) -> None:
    orders = db.collection("orders/", Order)
    assert_type(await orders.get("1", consistency="one"), Order | None)
    assert_type(await orders.get_entry("1"), aegis.Entry[Order] | None)
    assert_type([entry.value async for entry in orders.scan()], list[Order])
    assert_type(await db.collection("p/", list[Decimal]).get("1"), list[Decimal] | None)
    assert_type(db.collection("t/", str, codec=TextCodec()), aegis.Collection[str])
    optional: aegis.Collection[int | None] = db.collection("n/", int | None)
    await optional.put("1", None)
    async with orders.watch() as changes, orders.mirror() as mirror, db.snapshot() as view, db.transaction() as tx:
        assert_type((await anext(changes)).value, Order | None)
        assert_type(mirror["1"], Order)
        assert_type(await orders.within(view).get("1"), Order | None)
        await orders.within(tx).put("1", Order("cup"))
    orders.within(db.batch()).put("1", Order("cup")).delete("2")


async def objects(db: aegis.Client, untyped: aegis.ObjectHandle) -> None:
    visits: aegis.ObjectHandle[PNCounter] = db.crdt("visits", PNCounter, consistency="quorum")
    await visits.decrement(2, timeout=1)
    assert_type(await visits.value(), int)
    assert_type(await anext(visits.changes()), int)
    assert_type(await db.crdt("cart", ORSet).contains("tea"), bool)
    assert_type(await db.crdt("bag", Bag).count("tea"), int)
    assert_type(await db.crdt("map", ORMap).at("note", Text).value(), str)
    await db.crdt("map", LWWMap).set("key", "value")
    await db.crdt("low", MinRegister).set(1)
    await db.crdt("named", "ORSet").add("tea")
    await untyped.increment()


async def machines(db: aegis.Client) -> None:
    shop: aegis.InstanceProxy[Warehouse] = db.instance(Warehouse, "north")
    assert_type(await shop.receive("cup", count=2), int)
    assert_type(await shop.available("cup", consistency="one", timeout=1), int)
    assert_type(await shop.call(Warehouse.available, "cup"), int)
    assert_type(await db.machine(Inventory).receive("cup", timeout=1), int)
    assert_type(await db.call(Inventory.receive, "cup"), int)
    assert_type(await db.query(Inventory.available, "cup", replica="any"), int)
    assert_type(Inventory().receive("cup"), int)


def blocking() -> Mapping[str, Order]:
    with sync.open(election_timeout=(150, 300)) as db:
        orders: sync.Collection[Order] = db.collection("orders/", Order)
        assert_type(db.transact(lambda tx: orders.within(tx).get("1")), Order | None)
        assert_type([change.value for change in orders.watch()], list[Order | None])
        db.crdt("visits", GCounter).increment(consistency="all")
        assert_type(db.crdt("cart", ORSet).value(), set[Any])
        assert_type(next(db.crdt("map", ORMap).at("n", GCounter).changes()), int)
        db.crdt("cart", ORSet).delete_object()
        shop: sync.InstanceProxy[Inventory] = db.instance(Inventory, "north")
        assert_type(shop.receive("cup", timeout=1), int)
        assert_type(shop.call(Inventory.receive, "cup"), int)
        assert_type(db.machine(Inventory).available("cup"), int)
        return orders.mirror()


class Orders(StorageEngine):
    kind = "orders"

    @handles(Place)
    @handles(Cancel)
    def change(self, command: Place | Cancel) -> int:
        return self.now.year

    @handles(Find)
    def find(self, query: Find) -> Order:
        return Order(self.replica.node)


class NoOrders(Orders):
    def find(self, query: Find) -> Order | None:
        return None


class SmallOrders(Orders):
    def digest(self) -> bytes:
        return b""


class LargeOrders(Orders):
    def digest(self, after: int = 0) -> tuple[bytes, int | None]:
        return b"", None if after else 1


class StoredOrders(SQLiteEngine):
    kind = "orders"
    schema = "create table orders (number integer primary key, item text)"
    shard_by = {"orders": "number"}  # noqa: RUF012

    def configure(self, db: sqlite3.Connection) -> None:
        db.row_factory = sqlite3.Row

    @handles(Cancel)
    def cancel(self, command: Cancel) -> int:
        with self.db as db:
            assert_type(db, sqlite3.Connection)
            return db.execute("delete from orders where number = ?", [command.number]).rowcount


async def on_sqlite() -> None:
    async with aegis.LocalCluster(3, state_machine=StoredOrders, shards=4):
        assert_type(StoredOrders().cancel(Cancel(1)), int)  # no method is abstract


async def engines(db: aegis.Client, blocking: sync.Client, node: aegis.RaftNode, engine: Orders) -> None:
    assert_type(await db.call(Place(Order("cup")), key="ada"), int)
    assert_type(await db.query(Find(1), consistency="one"), Order | None)
    assert_type(blocking.call(Cancel(1)), int)
    assert_type(blocking.query(Find(1)), Order | None)
    assert_type(await db.call_all(Cancel(1)), list[int])
    assert_type(await db.query_all(Find(1), consistency="one"), list[Order | None])
    assert_type(blocking.call_all(Cancel(1)), list[int])
    assert_type(blocking.query_all(Find(1)), list[Order | None])
    assert_type(Cancel(1).number, int)
    assert_type(await db.call_batch(Cancel(1)), list[int])
    assert_type(blocking.query_batch(Find(1), consistency="one"), list[Order | None])
    assert_type(await node.propose(Cancel(1)), int)
    assert_type(await node.read(Find(1), timeout=1), Order | None)
    assert_type(engine.change(Cancel(1)), int)


async def methods_of_engines(db: aegis.Client, blocking: sync.Client) -> None:
    assert_type(await db.machine(Votes).vote("tea", by=2), int)
    assert_type(await db.machine(Votes).count("tea", consistency="one"), int)
    assert_type(blocking.machine(Votes).vote("tea"), int)
    assert_type(await db.call(Votes.vote, "tea"), int)
    assert_type(await db.call(Votes.vote.request("tea"), key="tea"), int)
    assert_type(await db.call_all(Votes.clear.request()), list[None])
    assert_type(blocking.query_batch(Votes.count.request("tea")), list[int])
