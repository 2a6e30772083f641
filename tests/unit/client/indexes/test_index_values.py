"""The fields and values that an index accepts, and their order."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal, FloatOperation, localcontext
from enum import Enum
from math import inf
from typing import Annotated, Any, Literal, NewType, NotRequired, TypedDict, TypeVar
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import aegis_replication as aegis
from aegis_replication import Index, Interval
from aegis_replication._client.collections.indexes.values import Field, encode_value
from tests.support import variants

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
NAIVE = NOON.replace(tzinfo=None)
NUMBERS = st.integers() | st.floats(allow_nan=False) | st.decimals(allow_nan=False) | st.booleans()
ZONES = st.integers(-12, 12).map(lambda hours: timezone(timedelta(hours=hours)))
KINDS = [NUMBERS, st.text("a\0é"), st.binary(), st.uuids(), st.dates(), st.datetimes(), st.datetimes(timezones=ZONES)]


class Size(Enum):
    SMALL = 1
    LARGE = 10


class Address(TypedDict):
    city: NotRequired[str]


@dataclass
class Person:
    address: Address | None
    tags: list[str]
    limit: float = 1


@pytest.mark.long
@given(st.one_of([st.tuples(kind, kind) for kind in KINDS]))
def test_encoded_values_compare_as_the_values_do(pair: tuple[Any, Any]) -> None:
    one, two = (Decimal(each) if isinstance(each, float) else each for each in pair)
    first, second = map(encode_value, pair)

    assert (first + b"\xfe" < second, first == second) == (one < two, one == two)


@pytest.mark.parametrize(
    ("hint", "low", "high", "equal_to_high"),
    [
        (bool, False, True, True),
        (float, -0.5, 1.0, 1),
        (Decimal, Decimal(-inf), Decimal("1.50"), Decimal("1.5")),
        (Annotated[NewType("Id", int), "id"] | None, 9, 10, 10),
        (bytes, b"\0", b"\0\xff", b"\0\xff"),
        (UUID, UUID(int=9), UUID(int=256), UUID(int=256)),
        (date, date(999, 1, 1), NOON.date(), NOON.date()),
        (datetime, NOON - timedelta(hours=1), NOON, NOON.astimezone(timezone(timedelta(hours=-5)))),
        (datetime, NAIVE - timedelta(hours=1), NAIVE, NAIVE),
        (Size, Size.SMALL, Size.LARGE, Size.LARGE),
        (Literal["a", "b"], "a", "b", "b"),
    ],
)
async def test_lookups_follow_the_order_and_equality_of_python(
    hint: Any, low: Any, high: Any, equal_to_high: Any
) -> None:
    record = make_dataclass("Record", [("value", hint)])
    async with aegis.open() as db:
        records = db.collection("r/", record, key=int, indexes=[Index("value", unique=True)])
        await records.build_indexes()
        await records.put(1, record(high))
        await records.put(2, record(low))

        assert [each.key for each in await records.find(value=Interval(low))] == [2, 1]
        assert [each.key for each in await records.find(value=Interval(end=equal_to_high))] == [2]
        assert [each.key for each in await records.find(value=equal_to_high)] == [1]


def test_infinities_sort_outside_all_numbers_and_nan_sorts_last() -> None:
    encoded = [encode_value(Decimal(text)) for text in ("-inf", "-1e400", "0", "1e400", "inf", "nan")]

    assert encoded == sorted({*encoded})


async def test_a_field_whose_annotation_is_no_class_cannot_be_indexed() -> None:
    record = make_dataclass("Record", [("value", TypeVar("T"))])
    async with aegis.open() as db:
        with pytest.raises(aegis.InvalidArgument, match="can't be indexed"):
            db.collection("r/", record, indexes=[Index("value")])


async def test_dotted_fields_and_defaults_are_indexed_as_readers_get_them() -> None:
    async with aegis.open() as db:
        await db.put("p/old", '{"address": {}, "tags": []}')
        people = db.collection("p/", Person, indexes=[Index("address.city", "limit")])
        await people.put("ada", Person({"city": "York"}, []))
        await people.put("bob", Person(None, [], 2.5))
        await people.build_indexes()

        assert [each.key for each in await people.find({"address.city": None})] == ["old", "bob"]
        assert await people.count({"address.city": "York", "limit": 1.0}) == 1


def with_default(default: Any) -> list[Any]:
    """Return a class of each kind whose field `plan` has `default`."""
    fields, hints = [("plan", str | None, default)], {"__annotations__": {"plan": str | None}, "plan": default}
    return [
        make_dataclass("User", fields),
        make_dataclass("User", [("plan", str | None, pydantic.Field(default))]),
        msgspec.defstruct("User", [("age", int), *fields]),
        pydantic.create_model("User", plan=(str | None, default)),
        attrs.define(type("User", (), hints)),
    ]


def test_default_of_an_indexed_field_is_known_for_each_kind_of_class() -> None:
    for default in "free", None:
        for kind in with_default(default):
            outer = make_dataclass("Outer", [("user", kind | None, None)])

            assert Field(kind, "plan").defaults == [encode_value(default)], kind
            assert Field(outer, "user.plan").defaults == [encode_value(None), encode_value(default)], kind
    assert Field(with_default(None)[2], "age").defaults == []
    assert Field(with_default("\ud800")[0], "plan").defaults == []


async def test_build_refuses_a_changed_default_while_records_are_listed_under_the_old_one() -> None:
    async with aegis.open() as db:
        await db.put("users/old", "{}")
        first, second, third = (
            db.collection("users/", with_default(each)[0], indexes=[Index("plan")]) for each in (None, "free", "paid")
        )
        await first.build_indexes()

        for _ in range(2):
            with pytest.raises(aegis.IndexNotReady, match="under a former default"):
                await second.build_indexes()
        assert await first.count(plan=None) == 1

        await second.check_indexes(repair=True)
        await second.build_indexes()
        assert await second.count(plan="free") == 1

        await second.update("old", set={"plan": "free"})
        await third.build_indexes()


async def test_a_validated_value_is_indexed() -> None:
    class Account(pydantic.BaseModel):
        email: Annotated[str, pydantic.AfterValidator(str.lower)]
        joined: pydantic.AwareDatetime = NOON

    async with aegis.open() as db:
        await db.put("a/ada", '{"email": "ADA@x"}')
        accounts = db.collection("a/", Account, indexes=[Index("email", "joined")])
        await accounts.build_indexes()

        assert await accounts.count(email="ada@x", joined=NOON) == 1
        with pytest.raises(aegis.InvalidArgument, match="can't be compared"):
            await accounts.count(email="ada@x", joined=Interval(NAIVE, NOON))


@variants.quick(
    "<lambda>-list\\\\[str\\\\] can't be indexed", "<lambda>-names of different fields0", "<lambda>-give a list1"
)
@pytest.mark.parametrize(
    ("indexes", "message"),
    [
        (lambda: [Index("name")], r"Person has no field 'name' \(address, tags, limit\)"),
        (lambda: [Index("address.town")], "Address has no field 'town'"),
        (lambda: [Index("tags")], r"list\[str\] can't be indexed"),
        (lambda: [Index()], "names of different fields"),
        (lambda: [Index("limit", "limit")], "names of different fields"),
        (lambda: Index("limit"), "give a list"),
        (lambda: ["limit"], "give a list"),
    ],
)
def test_a_bad_declaration_is_refused_at_once(indexes: Any, message: str) -> None:
    with pytest.raises(aegis.InvalidArgument, match=message):
        aegis.open().collection("p/", Person, indexes=indexes())


def test_a_float_is_encoded_in_a_program_that_traps_its_conversion_to_decimal() -> None:
    expected = encode_value(Decimal("0.5"))

    with localcontext(traps=[FloatOperation]):
        assert encode_value(0.5) == expected
