"""Collections store objects as plain JSON, validate them in both directions, and work with the client's other calls."""

import math
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal, TypeAliasType
from unittest.mock import patch
from uuid import UUID

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

import aegis_replication as aegis
from aegis_replication import sync

ID, NOON = UUID(int=7), datetime(2026, 1, 1, 12, tzinfo=UTC)


@dataclass
class Order:
    item: str
    quantity: int = 1


@dataclass
class NewerOrder(Order):
    notes: list[str] = field(default_factory=list)


@dataclass
class Payment:
    id: UUID
    amount: Decimal
    at: datetime


class PaymentStruct(msgspec.Struct):
    id: UUID
    amount: Decimal
    at: datetime


class PaymentModel(pydantic.BaseModel):
    id: UUID
    amount: Decimal
    at: datetime


class Line(pydantic.BaseModel):
    quantity: int = pydantic.Field(gt=0)
    unit_name: str = pydantic.Field(default="piece", serialization_alias="unitName")


@dataclass
class Basket:
    lines: list[Line]


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Point(TypedDict):
    x: int


class Opaque:
    pass


class MessagePack:
    def encode(self, value: Order) -> bytes:
        return msgspec.msgpack.encode(value)

    def decode(self, data: bytes) -> Order:
        return msgspec.msgpack.decode(data, type=Order)


@pytest.fixture
async def db() -> AsyncIterator[aegis.Client]:
    async with aegis.open(shards=2, election_timeout=(10, 20), heartbeat_interval=3) as database:
        yield database


async def test_dataclass_msgspec_and_pydantic_store_the_same_json(db: aegis.Client) -> None:
    for kind in (Payment, PaymentStruct, PaymentModel):
        payments, payment = db.collection("p/", kind), kind(id=ID, amount=Decimal("1.10"), at=NOON)

        version = await payments.put("1", payment)

        stored = f'{{"id":"{ID}","amount":"1.10","at":"2026-01-01T12:00:00Z"}}'.encode()
        assert await db.get("p/1") == aegis.KeyValue(b"p/1", stored, version)
        assert await payments.get_entry("1") == aegis.Entry("1", payment, version)


@pytest.mark.long
async def test_plain_and_nested_types_round_trip(db: aegis.Client) -> None:
    line = Line(quantity=2, unit_name="box")
    samples = [
        *[(type(each), each) for each in (0, "", "é", False, 1.5, b"\xff", Decimal("0.10"), ID, NOON, line)],
        (float, 2),
        (int | None, None),
        (Literal["a", "b"], "b"),
        (Any, {"a": [1]}),
        (Point, {"x": 1}),
        (set[int], {1, 2}),
        (dict[str, Order], {"a": Order("cup")}),
        (list[Line], [line]),
        (Line | None, line),
        (TypeAliasType("Lines", list[Line]), [line]),
        (Basket, Basket([line])),
    ]
    for kind, value in samples:
        values = db.collection("v/", kind)

        version = await values.put("1", value)

        assert await values.get_entry("1") == aegis.Entry("1", value, version), kind


@pytest.mark.long
async def test_invalid_stored_value_raises_an_error_that_names_key_and_field(db: aegis.Client) -> None:
    for kind, stored, path in [
        (Order, '{"item": "cup", "quantity": "secret"}', "quantity"),
        (Order, "{}", "item"),
        (list[Order], '[{"item": "cup"}, {}]', "[1].item"),
        (list[Line], '[{"quantity": "secret"}]', "[0].quantity"),
        (Basket, '{"lines": [{"quantity": 0}]}', "lines[0].quantity"),
        (Order, "secret", ""),
        (Line, b"\xff", ""),
        (Any, "[" * 100_000, ""),
    ]:
        await db.put("v/1", stored)

        with pytest.raises(aegis.InvalidValue, match=r"^key 'v/1'.*the stored value is not a valid") as raised:
            await db.collection("v/", kind).get("1")

        assert (raised.value.key, raised.value.field) == ("v/1", path)
        assert path in str(raised.value)
        assert "secret" not in str(raised.value)


@pytest.mark.long
async def test_value_that_readers_could_not_load_is_not_written(db: aegis.Client) -> None:
    changed = Line(quantity=1)
    changed.quantity = 0
    for kind, value, reason in [
        (Order, Order("cup", "two"), "field 'quantity'"),
        (Line, changed, "field 'quantity'.*greater than 0"),
        (Annotated[int, pydantic.Field(gt=0)], 0, "greater than 0"),
        (Annotated[int, msgspec.Meta(gt=0)], 0, ">= 1"),
        (Order, {"item": "cup"}, "its type is dict"),
        (str, b"bytes", "its type is bytes"),
        (float, math.nan, "null"),
        (Opaque, Opaque(), "codec="),
        (Login, Login(password=pydantic.SecretStr("x")), "secret"),
    ]:
        with pytest.raises(aegis.InvalidValue, match=f"{reason}.*nothing was written"):
            await db.collection("v/", kind).put("1", value)

    assert await db.count() == 0


@pytest.mark.long
async def test_old_values_load_and_compare_after_a_field_with_a_default_is_added(db: aegis.Client) -> None:
    old, new = db.collection("o/", Order), db.collection("o/", NewerOrder)
    await old.put("1", Order("cup"))
    await old.put("2", Order("cup"))

    assert await new.get("1") == NewerOrder("cup")
    assert await new.cas("1", NewerOrder("pot", notes=["gift"]), expect=NewerOrder("cup"))
    assert await db.transact(lambda tx: new.within(tx).cas("2", None, expect=NewerOrder("cup")))

    assert await old.get_many(["1", "2"]) == [Order("pot"), None]


async def test_cas_checks_both_expected_value_and_version(db: aegis.Client) -> None:
    numbers = db.collection("n/", int)
    assert await numbers.cas("a", 1, expect=0) == aegis.Swap(False, 0)
    version = (await numbers.cas("a", 0, expect_version=0)).version

    assert await numbers.cas("a", 1, expect=5) == aegis.Swap(False, version)
    assert not await numbers.cas("a", 1, expect=0, expect_version=version + 1)
    assert not await db.transact(lambda tx: numbers.within(tx).cas("a", 1, expect=5))
    assert await numbers.cas("a", 1, expect=0, expect_version=version)

    assert await numbers.get("a") == 1
    with pytest.raises(aegis.InvalidArgument, match="nothing to compare"):
        await numbers.cas("a", 2)


@pytest.mark.long
async def test_ranges_stay_inside_the_prefix(db: aegis.Client) -> None:
    numbers = db.collection("n/", int)
    await db.batch().put("n", "x").put("n0", "x").put(b"n/\xff", "9").commit()
    for number, key in enumerate(["a", "ba", "bb"]):
        await numbers.put(key, number)

    async def keys(**options: Any) -> list[str]:
        return [entry.key async for entry in numbers.scan(limit=1, **options)]

    assert await keys() == ["a", "ba", "bb", "\udcff"]
    assert await keys(prefix="b", reverse=True) == ["bb", "ba"]
    assert await keys(start="bb") == ["bb", "\udcff"]
    assert await keys(end="bb") == ["a", "ba"]
    assert await numbers.delete("\udcff")
    assert await numbers.count() == 3


@pytest.mark.long
async def test_each_write_passes_ttl_and_lease_on(db: aegis.Client) -> None:
    numbers = db.collection("n/", int)

    async def write(name: str, **expiry: Any) -> None:
        await numbers.put(f"{name}1", 1, **expiry)
        await numbers.cas(f"{name}2", 1, expect_version=0, **expiry)
        numbers.within(batch := db.batch()).put(f"{name}3", 1, **expiry)
        await batch.commit()
        async with db.transaction() as tx:
            await numbers.within(tx).put(f"{name}4", 1, **expiry)
            await numbers.within(tx).cas(f"{name}5", 1, expect_version=0, **expiry)

    async with db.lease() as lease:
        await write("leased", lease=lease)
        await write("timed", ttl=600)
        assert await numbers.count() == 10

    assert [0 < await db.ttl(numbers.key(entry.key)) <= 600 async for entry in numbers.scan()] == [True] * 5


async def test_batches_transactions_and_snapshots_span_collections(db: aegis.Client) -> None:
    orders, stock = db.collection("o/", Order), db.collection("s/", int)
    batch = db.batch()
    orders.within(batch).require("1", expect_version=0).put("1", Order("cup")).delete("0")
    stock.within(batch).put("cup", 5)
    assert await batch.commit()
    assert not await batch.commit()

    async with db.snapshot() as view:
        async with db.transaction() as tx:
            await orders.within(tx).delete("1")
            await orders.within(tx).put("2", Order("pot"))
            await stock.within(tx).put("cup", 6)
            assert [entry async for entry in orders.within(tx).scan()] == [aegis.Entry("2", Order("pot"), 0)]

        assert await orders.within(view).get_many(["1", "2"]) == [Order("cup"), None]
        assert (await stock.within(view).get("cup"), await stock.within(view).count()) == (5, 1)
    assert (await orders.get("2"), await stock.get("cup")) == (Order("pot"), 6)


async def test_watch_continues_after_an_invalid_value_and_resumes_at_a_cursor(db: aegis.Client) -> None:
    orders = db.collection("o/", Order)
    await orders.put("1", Order("cup"))

    async with orders.watch(initial=True) as changes:
        first = await anext(changes)
        await db.put("o/1", "broken")
        await orders.put("1", Order("pot"))
        await orders.delete("1")
        with pytest.raises(aegis.InvalidValue, match="o/1"):
            await anext(changes)
        repaired = await anext(changes)
    async with orders.watch(since=repaired.cursor) as changes:
        last = await anext(changes)

    assert (first.kind, first.key, first.value, first.previous) == ("put", "1", Order("cup"), None)
    assert (last.kind, last.key, last.value, last.previous) == ("delete", "1", None, Order("pot"))
    with pytest.raises(aegis.InvalidArgument, match="another range"):
        db.collection("other/", Order).watch(since=last.cursor)


async def test_mirror_returns_fresh_objects_and_survives_an_invalid_value(db: aegis.Client) -> None:
    orders = db.collection("o/", Order)
    await orders.put("1", Order("cup"))
    await db.put("o/2", "broken")

    async with orders.mirror() as mirror:
        mirror["1"].quantity = 9
        assert ([*mirror], len(mirror), "2" in mirror, mirror.get("3")) == (["1", "2"], 2, True, None)
        with pytest.raises(aegis.InvalidValue):
            mirror["2"]
        await orders.put("2", Order("pot"))
        await mirror.changed()

        assert mirror == {"1": Order("cup"), "2": Order("pot")}


async def test_codec_replaces_json_and_its_errors_name_the_key(db: aegis.Client) -> None:
    orders = db.collection("o/", Order, codec=MessagePack())
    await db.put("o/2", "{}")

    await orders.put("1", Order("cup"))

    assert await orders.get("1") == Order("cup")
    assert (await db.get("o/1")).value == msgspec.msgpack.encode({"item": "cup", "quantity": 1})
    with pytest.raises(aegis.InvalidValue, match="key 'o/2'"):
        await orders.get("2")


@pytest.mark.long
async def test_codec_that_returns_text_is_rejected(db: aegis.Client) -> None:
    with (
        patch.object(MessagePack, "encode", return_value="tea"),
        pytest.raises(aegis.InvalidValue, match="returned str instead of bytes"),
    ):
        await db.collection("o/", Order, codec=MessagePack()).put("1", Order("tea"))

    assert await db.count() == 0


async def test_count_passes_its_read_options_on(db: aegis.Client) -> None:
    for name in ("max_staleness", "replica", "consistency"):
        with pytest.raises(aegis.AegisError, match=f"{name}.*-1"):
            await db.collection("o/", Order).count(**{name: -1})


async def test_invalid_collection_arguments_raise_a_descriptive_error(db: aegis.Client) -> None:
    orders = db.collection("o/", Order)

    for call, message in [
        (lambda: db.collection("o/", Order("cup")), "is not a type"),
        (lambda: db.collection("o/", "Order"), "is not a type"),
        (lambda: db.collection("o/", Order | Payment), "can't be stored as JSON"),
        (lambda: db.collection("o/", Line | Opaque), "can't be stored as JSON"),
        (lambda: db.collection("o/", Order, codec="json"), "encode.*decode"),
        (lambda: orders.key(17), r"str\(key\)"),
        (lambda: orders.key("\ud800"), "UTF-8"),
        (lambda: orders.within(db), "give a transaction"),
        (lambda: orders.watch("1", prefix="1"), "one or the other"),
    ]:
        with pytest.raises(aegis.InvalidArgument, match=message):
            call()


def test_blocking_collection_runs_the_codec_in_the_calling_thread() -> None:
    threads = set()

    class Recording(MessagePack):
        def decode(self, data: bytes) -> Order:
            threads.add(threading.current_thread())
            return super().decode(data)

    with sync.open() as db:
        orders = db.collection("o/", Order, codec=Recording())
        with orders.watch("1") as changes, orders.mirror() as mirror:
            orders.put("1", Order("cup"))
            assert next(changes).value == Order("cup")
            assert mirror.changed()
            assert [*mirror.values()] == [Order("cup")]
        orders.within(batch := db.batch()).put("2", Order("pot"))
        batch.commit()
        with db.snapshot() as view:
            assert db.transact(lambda tx: orders.within(tx).cas("1", None, expect=Order("cup")))
            assert [entry.key for entry in orders.within(view).scan()] == ["1", "2"]
        assert [entry.value for entry in orders.scan()] == [Order("pot")]

    assert threads == {threading.current_thread()}


@pytest.mark.long
def test_collections_work_without_pydantic() -> None:
    program = (
        "import sys; sys.modules['pydantic'] = None; from aegis_replication import sync\n"
        "with sync.open() as db: db.collection('n/', list[int]).put('a', [1])"
    )

    subprocess.run([sys.executable, "-c", program], check=True)
