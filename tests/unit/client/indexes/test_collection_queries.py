"""Tests how lookups read their arguments: scans, prefixes, normalized values, refusals, and snapshots of a prefix."""

import sys
import warnings
from collections.abc import AsyncIterator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Annotated, Any, Literal

import attrs
import msgspec
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st

import aegis_replication as aegis
from aegis_replication import Index, Interval, LookupWarning, sync
from aegis_replication._client import indexed_ranges
from aegis_replication._client.collections.indexes import mistakes
from aegis_replication._client.collections.indexes.values import encode_value
from tests.support import variants

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
NAIVE = NOON.replace(tzinfo=None)
EDGES = "\0a\x7f\ud7ff\ue000\uffff" + chr(sys.maxunicode)
Lower = Annotated[str, pydantic.AfterValidator(str.lower)]


@dataclass
class User:
    city: str
    token: str | None = None
    tags: tuple[str, ...] = ()


USER_INDEXES = [Index("token", unique=True), Index("city", "token")]


@pytest.fixture
async def db() -> AsyncIterator[aegis.Client]:
    async with aegis.open() as database:
        yield database


async def filled(db: aegis.Client, kind: Any, indexes: list[Index], *records: Any, prefix: str = "r/") -> Any:
    """Return a collection with built indexes, which holds `records` at the keys 0, 1 and so on."""
    collection = db.collection(prefix, kind, key=int, indexes=indexes)
    await collection.build_indexes()
    for key, record in enumerate(records):
        await collection.put(key, record)
    return collection


async def scanned(source: Any, *fields: Any, **arguments: Any) -> list[int]:
    return [entry.key async for entry in source.scan(*fields, **arguments)]


def refused(message: str) -> Any:
    return pytest.raises(LookupWarning, match=message)


def model(hint: Any, **config: Any) -> Any:
    return pydantic.create_model("Record", value=(hint, ...), __config__=pydantic.ConfigDict(**config))


# --- scans and prefixes ---


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"shards": 3}], ids=["one group", "shards"])
async def test_a_scan_by_field_values_yields_the_matches_of_all_pages(options: dict[str, Any]) -> None:
    async with aegis.open(**options) as db:
        users = await filled(db, User, USER_INDEXES, *[User("York")] * 5, User("Hull"))

        async with db.snapshot(prefix="r/") as view, db.transaction() as tx:
            for source in (users, users.within(view), users.within(tx)):
                assert await scanned(source, city="York", page_size=2) == [0, 1, 2, 3, 4]
                assert await scanned(source, {"city": "York"}, page_size=2, max_items=3, reverse=True) == [4, 3, 2]
                assert await scanned(source, city="York", max_items=0) == []
                assert await scanned(source, city=Interval.prefix("Hu")) == [5]


@variants.quick(
    "arguments0-lookup by 'citty': User has no field 'citty' \\\\(city, token, tags\\\\)",
    "arguments2-consistency=.* omit it|omit consistency=",
)
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"citty": "York"}, r"lookup by 'citty': User has no field 'citty' \(city, token, tags\)"),
        ({"tags": "a"}, "lookup by 'tags': values of the type .* can't be indexed"),
        ({"city": "York", "consistency": "one"}, "consistency=.* omit it|omit consistency="),
        ({"city": "York", "start": 1}, "start= can't be combined with field values|has no field 'start'"),
    ],
)
async def test_a_keyword_that_no_index_could_serve_is_named(db: aegis.Client, arguments: Any, message: str) -> None:
    users = db.collection("r/", User, indexes=USER_INDEXES)

    for lookup in (users.find, users.find_one, users.count, lambda **given: scanned(users, **given)):
        with pytest.raises(aegis.InvalidArgument, match=message):
            await lookup(**arguments)


@given(st.one_of([st.tuples(kind, kind) for kind in (st.text(EDGES, max_size=3), st.binary(max_size=3))]))
def test_the_interval_of_a_prefix_holds_exactly_the_values_that_begin_with_it(pair: tuple[Any, Any]) -> None:
    prefix, other = pair
    interval = Interval.prefix(prefix)

    for value in (other, prefix + other, prefix[:-1] + other, interval.end or prefix):
        is_below_end = interval.end is None or encode_value(value) + b"\xfe" < encode_value(interval.end)
        assert (encode_value(interval.start) <= encode_value(value) and is_below_end) == value.startswith(prefix)


@pytest.mark.parametrize("prefix", [None, 7])
def test_a_prefix_must_be_text_or_bytes(prefix: Any) -> None:
    with pytest.raises(aegis.InvalidArgument, match="give text or bytes"):
        Interval.prefix(prefix)


# --- normalized values ---


class Validated(pydantic.BaseModel):
    value: str

    @pydantic.field_validator("value")
    @classmethod
    def lower(cls, value: str) -> str:
        return value.lower()


@pydantic.dataclasses.dataclass
class ValidatedDataclass:
    value: Lower


@attrs.define
class Converted:
    value: str = attrs.field(converter=str.lower)


@variants.quick("Record2")
@pytest.mark.parametrize(
    "kind",
    [
        model(Lower | None),
        model(Annotated[str, pydantic.StringConstraints(to_lower=True)]),
        model(str, str_to_lower=True, frozen=True, defer_build=True),
        Validated,
        ValidatedDataclass,
        Converted,
    ],
)
async def test_a_value_is_found_by_the_text_with_which_it_was_created(db: aegis.Client, kind: Any) -> None:
    records = await filled(db, kind, [Index("value")], kind(value="Ada"), kind(value="ADA"), kind(value="Bob"))

    assert (await records.find_one(value="Ada")).key == 0
    assert await records.count(value="Ada") == await records.count(value="ada") == 2
    assert await scanned(records, value="Ada", page_size=1) == [0, 1]
    assert not await records.find(value="Eve")


async def test_nested_fields_are_normalized_in_models_and_in_dataclasses(db: aegis.Client) -> None:
    shared = pydantic.create_model("Shared", inner=(Validated | None, ...), other=(Validated | None, None))

    for number, kind in enumerate([shared, make_dataclass("Outer", [("inner", Validated)])]):
        record = kind(inner=Validated(value="Ada"))
        records = await filled(db, kind, [Index("inner.value")], record, prefix=f"{number}/")

        assert await records.count({"inner.value": "ADA"}) == 1


async def test_a_model_normalizes_the_fields_of_a_dataclass_that_it_uses_twice(db: aegis.Client) -> None:
    place, config = make_dataclass("Place", [("city", str)]), pydantic.ConfigDict(str_to_lower=True)
    kind = pydantic.create_model("Trip", origin=(place, ...), goal=(place, ...), __config__=config)
    trips = await filled(db, kind, [Index("goal.city")], kind(origin={"city": "Bath"}, goal={"city": "York"}))

    assert await trips.count({"goal.city": "YORK"}) == 1


async def test_a_value_that_its_validator_would_change_again_is_found_as_it_is_held(db: aegis.Client) -> None:
    expand, shorten = pydantic.AfterValidator(lambda path: f"/{path}"), pydantic.PlainSerializer(lambda path: path[1:])
    kind = model(Annotated[str, expand, shorten])
    records = await filled(db, kind, [Index("value")], kind(value="home"))

    assert (await records.count(value="/home"), await records.count(value="home")) == (1, 0)


@variants.quick("tag")
@pytest.mark.parametrize("discriminator", [None, "tag"])
async def test_a_field_is_normalized_in_a_models_union_of_dataclasses(
    db: aegis.Client, discriminator: str | None
) -> None:
    cat = make_dataclass("Cat", [("name", Lower), ("tag", Literal["cat"], "cat")])
    dog = make_dataclass("Dog", [("name", Lower), ("tag", Literal["dog"], "dog")])
    kind = model(Annotated[cat | dog, pydantic.Field(discriminator=discriminator)])

    records = await filled(db, kind, [Index("value.name")], kind(value=dog("rex")))

    assert await records.count({"value.name": "REX"}) == 1


async def test_a_stored_value_that_is_not_normalized_is_still_found(db: aegis.Client) -> None:
    kind = pydantic.create_model("Record", value=(Lower, "NONE"))
    await db.put(db.collection("r/", kind, key=int).key(7), "{}")
    records = await filled(db, kind, [Index("value")], kind(value="none"))

    assert await scanned(records, value="NONE") == [7]


@variants.quick("None", "fallback", "other fields")
@pytest.mark.parametrize(
    ("hint", "convert", "stored", "asked"),
    [
        (str | None, lambda value: value or None, None, ""),
        (str, str.strip, "", " "),
        (str, lambda value: value if value.isalpha() else "invalid", "invalid", "123"),
        (str, lambda value: value.removeprefix("x"), "a", "xxa"),
        (str, lambda value, info: value.lower() if info.data["other"] else value, None, "A"),
        (int, lambda value: min(value, 100), 100, 500),
    ],
    ids=["None", "blank", "fallback", "repeated", "other fields", "capped"],
)
async def test_a_conversion_that_is_no_change_of_spelling_finds_nothing(
    db: aegis.Client, hint: Any, convert: Any, stored: Any, asked: Any
) -> None:
    kind = model(Annotated[hint, pydantic.AfterValidator(convert)] | None)
    records = await filled(db, kind, [Index("value", unique=True)], kind(value=stored))

    assert await records.find_one(value=asked) is None


async def test_a_bound_that_the_field_would_normalize_is_refused(db: aegis.Client) -> None:
    kind = model(Lower, str_strip_whitespace=True)
    records = await filled(db, kind, [Index("value")], kind(value="New York"), kind(value="Newcastle"))

    assert await scanned(records, value=Interval.prefix("new ")) == [0]
    assert await records.count(value=Interval.prefix("new@")) == 0
    with refused("bounds of an Interval are compared as given"):
        await records.count(value=Interval.prefix("New"))
    records = await filled(db, kind, [Index("value")])
    with refused("bounds of an Interval are compared as given"):
        await records.find(value=Interval.prefix("New"))


# --- warnings ---


async def test_find_one_refuses_none_as_a_unique_value(db: aegis.Client) -> None:
    users = await filled(db, User, USER_INDEXES, User("York"))

    async with db.snapshot() as view, db.transaction() as tx:
        for source in (users, users.within(view), users.within(tx)):
            for fields in ({"token": None}, {"city": "York", "token": None}):
                with refused(r"got None for token, which doesn't identify a record in Index\('token', unique"):
                    await source.find_one(fields)
    with warnings.catch_warnings(action="ignore", category=LookupWarning), pytest.raises(LookupWarning):
        await users.find_one(token=None)


async def test_none_causes_no_warning_where_several_records_are_expected(db: aegis.Client) -> None:
    users = await filled(db, User, USER_INDEXES, User("York"))
    others = await filled(db, User, [Index("token")], User("York"), prefix="o/")

    assert len(await users.find(token=None)) == await users.count(token=None) == 1
    assert (await others.find_one(token=None)).key == 0


@pytest.mark.parametrize(
    ("hint", "stored", "asked"),
    [
        (pydantic.AwareDatetime | None, None, NAIVE),
        (Annotated[datetime, pydantic.NaiveDatetime] | None, None, NOON),
        (Annotated[datetime, msgspec.Meta(tz=True)] | None, None, NAIVE),
        (Annotated[datetime, msgspec.Meta(tz=False)] | None, None, NOON),
        (datetime, NOON, NAIVE),
        (datetime, NAIVE, NOON),
    ],
)
async def test_a_datetime_of_the_other_kind_is_refused(
    db: aegis.Client, hint: Any, stored: Any, asked: datetime
) -> None:
    kind = model(hint) if "pydantic" in f"{hint}" or "Aware" in f"{hint}" else make_dataclass("R", [("value", hint)])
    records = await filled(db, kind, [Index("value")], kind(value=stored))
    advice = f"give a datetime {'with' if asked is NAIVE else 'without'} a zone"

    for value in (asked, Interval(asked), Interval(end=asked)):
        with refused(advice):
            await records.find(value=value)
    with refused(advice):
        await records.count(value=asked)
    assert not await records.find(value=Interval(end=NOON if asked is NAIVE else NAIVE))


async def test_polling_a_datetime_field_takes_one_more_read_if_empty(db: aegis.Client, monkeypatch: Any) -> None:
    records = await filled(db, make_dataclass("Record", [("value", datetime)]), [Index("value", unique=True)])
    source, reads = mistakes.LiveReads, []
    monkeypatch.setattr(mistakes, "LiveReads", lambda *arguments: reads.append(arguments) or source(*arguments))

    for _ in range(20):
        await records.find_one(value=NOON)

    assert len(reads) == 20


async def test_a_client_remembers_a_limited_number_of_indexes(db: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(indexed_ranges, "STATUSES_MAX", 2)
    kind = make_dataclass("Record", [("value", datetime)])

    for tenant in "abc":
        records = await filled(db, kind, [Index("value")], prefix=f"{tenant}/")
        assert await records.find_one(value=NOON) is None

    assert len(db._dispatcher.indexed._statuses) <= 2


@variants.quick("find_one-reverse-False")
@pytest.mark.parametrize(
    ("method", "name", "value"),
    [
        ("find", "limit", 1_000),
        ("find", "cursor", None),
        ("find_one", "reverse", False),
        ("find_one", "timeout", 5),
        ("count", "end", None),
        ("count", "prefix", None),
    ],
)
async def test_an_indexed_field_that_is_taken_as_an_argument_is_refused(
    db: aegis.Client, method: str, name: str, value: Any
) -> None:
    kind = make_dataclass("Record", [("city", str), (name, int)])
    lookup = getattr(await filled(db, kind, [Index("city", name)], kind("York", 7)), method)

    with refused(f"{name}= is both an argument of {method}"):
        await lookup(city="York", **{name: value})
    assert await lookup({"city": "York"}, **{name: value})
    assert await lookup({"city": "York", name: 7})
    assert not await lookup({"city": "York", name: 8})


@variants.quick("transaction")
@pytest.mark.parametrize("scope", ["snapshot", "transaction"])
async def test_a_view_refuses_an_indexed_field_that_is_taken_as_an_argument(db: aegis.Client, scope: str) -> None:
    records = await filled(db, make_dataclass("Record", [("city", str), ("limit", int)]), [Index("city", "limit")])

    async with getattr(db, scope)() as source:
        with refused("limit= is both an argument"):
            await records.within(source).find(city="York", limit=7)


@pytest.mark.parametrize("field", ["number", "start"], ids=["plain", "named like an argument"])
def test_blocking_lookups_refuse_the_same_mistakes(field: str) -> None:
    kind = make_dataclass("Record", [(field, int | None), ("time", datetime)])
    with sync.open() as db:
        records = db.collection("r/", kind, key=int, indexes=[Index(field, unique=True), Index("time")])
        records.build_indexes()
        records.put(0, kind(None, NOON))

        with db.snapshot(prefix="r/") as view, db.transaction() as tx:
            for source in (records, records.within(view), records.within(tx)):
                with refused("got None"):
                    source.find_one({field: None})
                with refused("time zone"):
                    list(source.scan(time=NAIVE))
                assert [each.key for each in source.scan({}, start=0)] == [0]
                assert source.count({}, start=1) == 0
                if field == "start":
                    with refused("start= is both an argument"):
                        list(source.scan(start=0))


# --- snapshots ---


def test_a_snapshot_of_a_prefix_serves_lookups_if_the_user_may_read_the_indexes(aegis_cluster_sync: Any) -> None:
    admin = aegis_cluster_sync.client(token=aegis_cluster_sync.client().add_user("root", "admin"))
    db = aegis_cluster_sync.client(token=admin.add_user("shop", "read", prefix="users/"))
    writable, users = (each.collection("users/", User, indexes=USER_INDEXES) for each in (admin, db))
    writable.build_indexes()
    writable.put("ada", User("York"))

    with db.snapshot(prefix="users/") as view:
        assert users.within(view).count() == 1
        with pytest.raises(aegis.PermissionDenied, match="on the prefix '__aegis__/index/users/'"):
            users.within(view).find(city="York")

    admin.grant_role("shop", "read", prefix="__aegis__/index/users/")
    with db.snapshot(prefix="users/") as view:
        writable.put("ada", User("Hull"))
        assert [each.key for each in users.within(view).scan(city="York")] == ["ada"]
        assert [each.key for each in view.scan()] == [b"users/ada"]
    with pytest.raises(aegis.PermissionDenied), db.snapshot():
        pass


@pytest.mark.long
@pytest.mark.parametrize("ranges_max", [1, 32])
async def test_a_snapshot_includes_the_indexes_of_whole_collections_only(
    db: aegis.Client, monkeypatch: Any, ranges_max: int
) -> None:
    monkeypatch.setattr(indexed_ranges, "SEPARATE_RANGES_MAX", ranges_max)
    *inside, outside = [await filled(db, User, USER_INDEXES, User("York"), prefix=each) for each in ("a/1", "a/2", "b")]

    async with db.snapshot(prefix="a/") as view:
        assert [await each.within(view).count(city="York") for each in inside] == [1, 1]
        with pytest.raises(aegis.InvalidArgument, match="must include the whole collection"):
            await outside.within(view).count(city="York")
