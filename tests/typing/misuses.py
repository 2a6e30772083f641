"""Mistakes. Both type checkers must reject each line that ends with "# wrong", and no other. This file is never run."""

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.crdt import GCounter, LWWMap, ORMap, ORSet, PNCounter, Text
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import StorageEngine, handles
from tests.typing.subjects import Cancel, Find, Inventory, Order, Place, TextCodec, Votes


def options() -> None:
    aegis.open(electon_timeout=3)  # wrong
    aegis.open(heartbeat_interval="fast")  # wrong
    aegis.open(consistency_level="qourum")  # wrong
    aegis.open(store="dsk")  # wrong
    aegis.open(transport="udp")  # wrong
    aegis.LocalCluster(3, electon_timeout=3)  # wrong
    aegis.LocalCluster(3, machines=[Order])  # wrong
    sync.open(electon_timeout=3)  # wrong
    sync.LocalCluster(3, electon_timeout=3)  # wrong
    aegis.conect("aegis://n1")  # wrong
    sync.conect("aegis://n1")  # wrong


async def levels(db: aegis.Client, blocking: sync.Client) -> None:
    await db.get("k", consistency="qourum")  # wrong
    await db.get("k", replica="follower")  # wrong
    await db.put("k", "v", consistency="one")  # wrong
    await db.put("k", 1)  # wrong
    await db.touch("k", 1, consistency="one")  # wrong
    await db.batch().commit(consistency="qourum")  # wrong
    db.scan(consistency="qourum")  # wrong
    blocking.get("k", consistency="qourum")  # wrong
    blocking.put("k", "v", consistency="one")  # wrong
    blocking.batch().commit(consistency="qourum")  # wrong
    await blocking.get("k")  # wrong


async def collections(db: aegis.Client, blocking: sync.Client) -> None:
    orders = db.collection("orders/", Order)
    await orders.put("1", "cup")  # wrong
    await orders.put(1, Order("cup"))  # wrong
    await orders.put("1", Order("cup"), consistency="one")  # wrong
    await orders.get("1", timout=1)  # wrong
    await orders.cas("1", Order("cup"), expect="pot")  # wrong
    print((await orders.get("1")).item)  # wrong
    print([entry.value.itme async for entry in orders.scan()])  # wrong
    print(orders.mirror()["1"].itme)  # wrong
    orders.within(db.batch()).put("1", "cup")  # wrong
    await orders.within(db.snapshot()).put("1", Order("cup"))  # wrong
    orders.within(blocking.transaction())  # wrong
    db.collection("orders/", Order, codec="json")  # wrong
    await db.collection("t/", str, codec=TextCodec()).put("1", 1)  # wrong
    blocking.collection("orders/", Order).put("1", "cup")  # wrong


async def typed_keys(db: aegis.Client, blocking: sync.Client) -> None:
    lines = db.collection("lines/", Order, key=tuple[str, int])
    await lines.get("York")  # wrong
    await lines.get(("York",))  # wrong
    await lines.put(("York", "1"), Order("cup"))  # wrong
    await lines.list(prefix="York")  # wrong
    await lines.list(cursor=b"")  # wrong
    await lines.increment(("York", 1))  # wrong
    await lines.within(db.transaction()).take(1)  # wrong
    blocking.collection("orders/", Order, key=int).get("1")  # wrong


async def objects(db: aegis.Client, blocking: sync.Client) -> None:
    await db.crdt("v", PNCounter).incremnt()  # wrong
    await db.crdt("v", PNCounter).increment("1")  # wrong
    await db.crdt("v", PNCounter).increment(consistency="qourum")  # wrong
    await db.crdt("v", PNCounter).add("tea")  # wrong
    await db.crdt("v", GCounter).decrement()  # wrong
    await db.crdt("m", LWWMap).set("key")  # wrong
    await db.crdt("m", ORMap).at("note", Text).append(1)  # wrong
    len(await db.crdt("v", PNCounter).value())  # wrong
    db.crdt("s", ORSet, consistency="linearizable")  # wrong
    db.crdt("s", Order)  # wrong
    blocking.crdt("v", PNCounter).incremnt()  # wrong
    blocking.crdt("v", GCounter).decrement()  # wrong
    len(blocking.crdt("v", PNCounter).value())  # wrong


async def machines(db: aegis.Client, blocking: sync.Client) -> None:
    await db.machine(Inventory).recieve("cup")  # wrong
    await db.machine(Inventory).receive("cup", "two")  # wrong
    await db.machine(Inventory).receive()  # wrong
    await db.machine(Inventory).receive("cup", timout=1)  # wrong
    await db.machine(Inventory).available("cup", consistency="qourum")  # wrong
    await db.machine(Inventory).available("cup", consistency="qourum", timeout=1)  # wrong
    await db.instance(Inventory, "north").close()  # wrong
    await db.instance(Inventory, "north").call(Inventory.receive, 1)  # wrong
    print(db.machine(Inventory).available("cup") + 1)  # wrong
    len(await db.call(Inventory.receive, "cup"))  # wrong
    await db.call(print)  # wrong
    await db.call_all(Inventory.receive)  # wrong
    await db.call_batch(Find(1))  # wrong
    db.machine(Order)  # wrong
    blocking.machine(Inventory).recieve("cup")  # wrong
    blocking.instance(Inventory, "north").receive(1)  # wrong
    len(blocking.machine(Inventory).available("cup"))  # wrong


class Orders(StorageEngine):
    @handles(Place)  # wrong
    def takes_another_request(self, command: Cancel) -> int:
        return 1

    @handles(Cancel)  # wrong
    def returns_another_type(self, command: Cancel) -> int | None:
        return None

    @handles(Find)  # wrong
    async def is_async(self, query: Find) -> None:
        pass


class StoredOrders(SQLiteEngine):
    schema = ("create table a (x)", "create table b (x)")  # wrong

    @handles(Cancel)
    def cancel(self, command: Cancel) -> int:
        self.db.execute("delete from a where x = ?", command.number)  # wrong
        return self.db.execute("delete from b")  # wrong


async def engines(db: aegis.Client) -> str:
    handles(Order)  # wrong
    Find("one")  # wrong
    return (await db.query(Find(1))).item  # wrong


async def methods_of_engines(db: aegis.Client, blocking: sync.Client) -> None:
    await db.machine(Votes).vote(1)  # wrong
    blocking.machine(Votes).vote("tea", times=2)  # wrong
    blocking.machine(Votes).veto("tea")  # wrong
    Votes.vote.request()  # wrong
    await db.call_batch(Votes.count.request("tea"))  # wrong
