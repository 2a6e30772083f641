"""Each call of the client, on a cluster of three nodes in memory."""

import asyncio
from typing import Any

import msgspec
import pytest

from aegis_replication._classes.api import StateMachine, command, query
from aegis_replication._client.client import Client, connect
from aegis_replication._core.protocol import wire
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._server.local import LocalCluster
from aegis_replication.errors import (
    CommandFailed,
    InvalidArgument,
    InvalidCommand,
    LevelNotSupported,
    LimitExceeded,
    NotAnInteger,
    OutcomeUnknown,
    Unavailable,
)
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.state_machine.commands import KeyValue, Put
from aegis_replication.state_machine.sessions import SessionMachine


async def cluster_client(cluster: LocalCluster, **items: str) -> Client:
    db = cluster.client()
    for key, value in items.items():
        await db.put(key, value)
    return db


@pytest.mark.long
async def test_get_returns_the_value_and_version_of_the_put(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    version = await db.put("k", "v")

    assert await db.get("k") == KeyValue(b"k", b"v", version)
    assert await db.get(b"k") == KeyValue(b"k", b"v", version)
    assert await db.get("absent") is None


@pytest.mark.long
async def test_text_is_stored_as_utf_8(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    await db.put("käse", "größer")

    found = await db.get("käse".encode())
    assert found is not None
    assert found.value.decode() == "größer"


async def test_get_many_keeps_order_and_returns_none_for_absent_keys(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, a="1", b="2")

    found = await db.get_many(["b", "nothing", "a"])

    assert [item and item.value for item in found] == [b"2", None, b"1"]
    assert await db.get_many([]) == []


@pytest.mark.long
async def test_get_many_rejects_a_single_string(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    for keys in ("abc", b"abc"):
        with pytest.raises(InvalidArgument, match=r"keys = b?'abc' is a single value.*wrap it in a list"):
            await db.get_many(keys)


@pytest.mark.long
async def test_numpy_numbers_are_accepted_as_arguments(aegis_cluster: LocalCluster) -> None:
    numpy = pytest.importorskip("numpy")
    db = aegis_cluster.client()

    assert await db.increment("a", numpy.int64(2), timeout=numpy.float32(5)) == 2
    await db.batch().increment("a", numpy.int8(3)).commit()

    assert [item.value for item in (await db.list(limit=numpy.int64(1))).items] == [b"5"]


@pytest.mark.long
async def test_get_many_continues_after_a_truncated_reply(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    keys = [f"k{number}" for number in range(6)]
    for key in keys:
        await db.put(key, bytes(400_000))

    found = await db.get_many(keys)

    assert [item and len(item.value) for item in found] == [400_000] * 6


@pytest.mark.long
async def test_delete_returns_a_count_and_take_returns_the_item(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, a="1", b="2")

    assert await db.delete("a") == 1
    assert await db.delete("a") == 0
    assert await db.take("b") == KeyValue(b"b", b"2", 2)
    assert await db.take("b") is None
    assert await db.count() == 0


@pytest.mark.long
async def test_compare_and_set_by_value_and_by_version(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, k="1")

    assert await db.cas("k", "2", expect="1")
    refused = await db.cas("k", "3", expect="1")
    assert not refused
    assert await db.cas("k", "3", expect_version=refused.version)
    assert await db.cas("new", "1", expect_version=0)
    assert not await db.cas("new", "2", expect_version=0)
    assert await db.cas("k", None, expect="3")
    assert await db.get("k") is None


async def test_compare_and_set_requires_an_expected_value_or_version(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()

    with pytest.raises(InvalidArgument, match=r"expect_version=.*absent"):
        await db.cas("k", "v")
    with pytest.raises(InvalidArgument, match=r"expect_version=.*absent"):
        db.batch().require("k")


@pytest.mark.long
async def test_increment_adds_and_rejects_non_integers(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, word="x")

    assert await db.increment("n") == 1
    assert await db.increment("n", -5) == -4
    with pytest.raises(NotAnInteger):
        await db.increment("word")
    with pytest.raises(InvalidArgument, match="by = '1'"):
        await db.increment("n", "1")  # type: ignore[arg-type]
    with pytest.raises(InvalidCommand, match="64-bit"):
        await db.increment("n", 2**63)


@pytest.mark.long
async def test_list_paginates_by_cursor(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, a1="1", a2="2", a3="3", b="4")

    page = await db.list(prefix="a", limit=2)
    rest = await db.list(prefix="a", limit=2, cursor=page.cursor)

    assert [item.key for item in page.items] == [b"a1", b"a2"]
    assert [item.key for item in rest.items] == [b"a3"]
    assert rest.cursor is None
    assert [item.key for item in (await db.list(start="a2", end="b")).items] == [b"a2", b"a3"]
    assert len((await db.list()).items) == 4


@pytest.mark.long
async def test_scan_goes_through_all_pages(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await asyncio.gather(*(db.put(f"k{number:03}", str(number)) for number in range(100)))

    found = [item.value async for item in db.scan(prefix="k", limit=7)]

    assert found == [str(number).encode() for number in range(100)]
    assert [item async for item in db.scan(prefix="nothing")] == []


@pytest.mark.long
async def test_count_and_delete_range_take_the_same_ranges(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, a1="1", a2="2", a3="3", b="4")

    assert await db.count(prefix="a") == 3
    assert await db.delete_range(prefix="a", limit=1) == 1
    assert await db.delete_range(start="a2", end="a3") == 1
    assert [item.key async for item in db.scan()] == [b"a3", b"b"]
    with pytest.raises(InvalidArgument, match="no range was given"):
        await db.delete_range()
    assert await db.delete_range(start="") == 2


@pytest.mark.long
async def test_batch_is_atomic(aegis_cluster: LocalCluster) -> None:
    db = await cluster_client(aegis_cluster, a="1", b="2")

    batch = db.batch().require("a", expect="1").put("a", "10").delete("b").increment("n").delete_prefix("zz")
    done = await batch.commit()
    refused = await db.batch().require("a", expect="1").put("a", "11").commit(timeout=5)

    assert done
    assert len(batch) == len(done.results) == 4
    assert not refused
    assert refused.failed == 0
    assert [(item.key, item.value) async for item in db.scan()] == [(b"a", b"10"), (b"n", b"1")]
    assert await db.write_batch([Put(b"raw", b"1")])


@pytest.mark.long
@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (lambda db: db.put(1, "v"), InvalidArgument, "key 1 is a int"),
        (lambda db: db.put("k", 5), InvalidArgument, "a value of type int"),
        (lambda db: db.put("k" * 70_000, "v"), LimitExceeded, "a key has 70,000 bytes, the limit is 65,536"),
        (lambda db: db.put("k", bytes(1_100_000)), LimitExceeded, "a value has 1,100,000 bytes"),
        (lambda db: db.list(limit=0), InvalidArgument, "limit = 0: give 1 to 10,000"),
        (lambda db: db.list(limit=True), InvalidArgument, "whole number"),
        (lambda db: db.cas("k", "v", expect_version="3"), InvalidArgument, "expect_version = '3': give a whole number"),
        (lambda db: db.batch().require("k", expect_version=3.0), InvalidArgument, "expect_version = 3.0: give a whole"),
        (
            lambda db: db.get("k", consistency="most"),
            LevelNotSupported,
            "reads have the levels 'one', 'quorum' and 'all'",
        ),
        (
            lambda db: db.put("k", "v", consistency="one"),
            LevelNotSupported,
            "writes have the levels 'quorum' and 'all'",
        ),
        (lambda db: db.get("k", consistency="one", replica="any"), InvalidArgument, "omit replica="),
    ],
)
async def test_invalid_arguments_raise_a_descriptive_error(
    aegis_cluster: LocalCluster, call: Any, error: type[Exception], text: str
) -> None:
    db = aegis_cluster.client()

    with pytest.raises(error, match=text):
        await call(db)


async def test_status_lists_every_node_once(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    follower = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)
    await aegis_cluster.stop(follower)

    statuses = {status.address: status for status in await db.status()}

    assert sorted(statuses) == ["n1", "n2", "n3"]
    assert statuses[follower].role == "unreachable"
    assert "isn't running" in statuses[follower].error
    assert sorted(status.role for status in statuses.values()) == ["follower", "leader", "unreachable"]
    assert statuses[await aegis_cluster.wait_leader()].node == aegis_cluster.leader


# --- a machine of your own ------------------------------------------------------------------------------------------


class Inventory(StateMachine):
    stock: dict[str, int]

    def __init__(self) -> None:
        self.stock = {}

    @command
    def receive(self, sku: str, count: int = 1) -> int:
        """Take in."""
        self.stock[sku] = self.stock.get(sku, 0) + count
        return self.stock[sku]

    @command
    def reserve(self, sku: str, count: int) -> None:
        left = self.stock.get(sku, 0)
        self.stock[sku] = 0
        if left < count:
            raise ValueError(f"only {left} of {sku}")
        self.stock[sku] = left - count

    @query
    def available(self, sku: str) -> int:
        return self.stock.get(sku, 0)

    def unmarked(self) -> None: ...


@pytest.mark.long
@pytest.mark.aegis(state_machine=Inventory)
async def test_machine_proxy_exposes_methods_as_awaitable_calls(aegis_cluster: LocalCluster) -> None:
    shop = aegis_cluster.client().machine(Inventory)

    assert await shop.receive("cup", 5) == 5
    assert await shop.receive("cup", timeout=5) == 6
    assert await shop.receive(sku="cup", count=1) == 7
    await shop.reserve("cup", 3)
    assert await shop.available("cup") == 4
    assert "receive" in dir(shop)
    assert shop.receive.__doc__ == "Take in."


@pytest.mark.long
@pytest.mark.aegis(state_machine=Inventory)
async def test_raising_command_gives_command_failed_and_changes_nothing(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.call(Inventory.receive, "cup", 2)

    with pytest.raises(CommandFailed, match="ValueError: only 2 of cup"):
        await db.call(Inventory.reserve, "cup", 3)

    assert await db.query(Inventory.available, "cup") == 2


@pytest.mark.aegis(state_machine=Inventory)
async def test_invalid_calls_to_a_custom_machine_are_rejected(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    shop = db.machine(Inventory)

    with pytest.raises(InvalidArgument, match="missing a required argument"):
        await shop.reserve("cup")
    with pytest.raises(InvalidCommand, match="parameter count: Expected `int`, got `str`"):
        await shop.reserve("cup", "three")
    with pytest.raises(InvalidArgument, match=r"is a @query: use query\(\)"):
        await db.call(Inventory.available, "cup")
    with pytest.raises(InvalidArgument, match=r"is a @command: use call\(\)"):
        await db.query(Inventory.receive, "cup")
    with pytest.raises(InvalidArgument, match="neither a @command nor a @query"):
        await db.call(Inventory.unmarked)
    with pytest.raises(InvalidArgument, match=r"such as Inventory\.reserve"):
        await db.call("reserve", "cup", 3)  # type: ignore[arg-type]
    with pytest.raises(AttributeError, match="no command or query 'resrve'"):
        _ = shop.resrve
    with pytest.raises(InvalidArgument, match="is not a StateMachine"):
        db.machine(dict)  # type: ignore[arg-type]
    with pytest.raises(InvalidCommand):
        await db.put("k", "v")


# --- trouble --------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_concurrent_writes_apply_exactly_once_across_leader_restarts(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client(timeout=60)
    running, counts = True, dict.fromkeys(range(50), 0)
    progress = asyncio.Event()

    async def writer(number: int) -> None:
        while running:
            total = await db.increment(f"n{number}")
            counts[number] += 1
            assert total == counts[number]
            progress.set()

    writers = [asyncio.ensure_future(writer(number)) for number in range(50)]
    for stop in (aegis_cluster.stop, aegis_cluster.kill, aegis_cluster.kill):
        leader = await aegis_cluster.wait_leader(timeout=60)
        await stop(leader)
        progress.clear()
        await progress.wait()  # acknowledged by another leader
        await aegis_cluster.start(leader)
    running = False
    await asyncio.gather(*writers)

    found = await db.get_many([f"n{number}" for number in range(50)])
    assert [int(item.value) for item in found if item] == [*counts.values()]


@pytest.mark.long
async def test_write_fails_without_a_quorum_and_succeeds_after_healing(
    aegis_cluster: LocalCluster,
) -> None:
    db = aegis_cluster.client()
    await db.put("k", "1")
    leader = await aegis_cluster.wait_leader()
    aegis_cluster.partition([leader])

    with pytest.raises((OutcomeUnknown, Unavailable)):
        await Client(_only(aegis_cluster, leader), [leader]).put("k", "2", timeout=1.0)
    aegis_cluster.heal()
    await db.put("k", "3", timeout=60)

    found = await db.get("k")
    assert found is not None
    assert found.value == b"3"


class _only:
    """Return a dialer that reaches only one node."""

    def __init__(self, cluster: LocalCluster, node: str) -> None:
        self._dialer, self._node = cluster.client()._exchange.links._dialer, node

    async def dial(self, address: str, **options: Any) -> Any:
        if address != self._node:
            raise Unavailable(f"{address} can't be reached")
        return await self._dialer.dial(address, **options)


async def test_writes_survive_a_crash_of_all_nodes(tmp_path: Any) -> None:
    async with LocalCluster(3, directory=tmp_path) as cluster:
        db = cluster.client(timeout=60)
        await asyncio.gather(*(db.put(f"k{number}", "v") for number in range(200)))

        for name in [*cluster.nodes]:
            await cluster.kill(name)
        for name in ("n1", "n2", "n3"):
            await cluster.start(name)

        assert await db.count(prefix="k") == 200
        assert await db.put("k0", "w") == 201


@pytest.mark.long
@pytest.mark.aegis(1, state_machine=lambda: SessionMachine(KeyValueMachine(), sessions_max=1))
async def test_increments_stay_exact_when_sessions_evict_each_other(aegis_cluster: LocalCluster) -> None:
    one, other = aegis_cluster.client(), aegis_cluster.client()

    for _ in range(20):
        await one.increment("n")
        await other.increment("n")

    assert await one.increment("n", 0) == 40


# --- over TCP -------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_concurrent_requests_share_socket_writes() -> None:
    """A server counts its reads: 100 calls made in one loop iteration arrive in a few of them."""
    reads: list[int] = []
    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        hello = wire.Hello(
            "client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, node="n1", format_highest=FORMAT_HIGHEST, origin=1
        )
        writer.write(wire.encode_hello(hello))
        await reader.read(65536)
        status = {"addresses": {}, "groups": {"1": {"role": "leader"}}}
        while packets := await reader.read(65536):
            whole, _ = wire.split_packets(packets, 65536)
            reads.append(len(whole))
            for packet in whole:
                number = int.from_bytes(packet[5:13], "little")
                body = msgspec.msgpack.encode(status if packet[0] == wire.STATUS else None)
                writer.write(wire.encode_reply(number, wire.OK, body))
        writer.close()
        await writer.wait_closed()
        ended.set()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]

    async with connect(f"aegis://127.0.0.1:{port}") as db:
        await db.get("first")
        reads.clear()
        await asyncio.gather(*(db.get(f"k{number}") for number in range(100)))

    assert sum(reads) == 100
    assert len(reads) <= 3
    await ended.wait()
    server.close()
    await server.wait_closed()
