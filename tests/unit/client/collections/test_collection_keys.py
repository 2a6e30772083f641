"""Collections with typed keys: order, ranges, pages and cursors, and the calls that they share with the client."""

import math
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime, timedelta, timezone
from enum import Enum, Flag, IntEnum, StrEnum
from string import ascii_letters, digits
from typing import Any, NewType, get_args
from uuid import UUID

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.collections.pages import encode_cursor
from aegis_replication.cli.typed_keys import parse_key, shown_key
from aegis_replication.partition import hash_tag
from aegis_replication.shard.catalog import Sharding
from tests.support import variants

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
CITIES = ["Yor", "York", "York\0", "York/East", "Yorkshire"]
VISITS = [(city, number) for city in CITIES for number in (-1, 2, 10)]
YORK = VISITS[3:6]
Visits = aegis.Collection[int, tuple[str, int]]
UserId = NewType("UserId", int)
Size = IntEnum("Size", {"LARGE": 10, "SMALL": 9})
Access = Flag("Access", ["READ", "WRITE"])
Mixed = Enum("Mixed", {"HALF": 0.5, "ONE": 1})


class Color(StrEnum):
    RED = "red"
    BLUE = "blue"

    @classmethod
    def _missing_(cls, value: object) -> "Color":
        return cls.RED


@pytest.fixture(params=[{}, {"shards": 3}], ids=["one group", "shards"])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        yield database


@pytest.fixture
async def visits(db: aegis.Client) -> Visits:
    visits, batch = db.collection("v/", int, key=tuple[str, int]), db.batch().put("u", "1").put("w", "1")
    for key in VISITS:
        visits.within(batch).put(key, key[1])
    await batch.commit()
    return visits


async def paged(source: Any, **query: Any) -> list[Any]:
    """Return the keys of all pages of two entries."""
    keys, cursor = [], None
    while True:
        page = await source.list(limit=2, cursor=cursor, **query)
        keys += [entry.key for entry in page]
        if (cursor := page.cursor) is None:
            return keys
        assert set(cursor) <= set(ascii_letters + digits + "-_")


@pytest.mark.long
async def test_keys_come_back_typed_and_in_their_natural_order(db: aegis.Client) -> None:
    east = timezone(timedelta(hours=5))
    for name, kind, keys in [
        ("int/", int, [-(2**70), -256, -1, 0, 9, 10, 255, 256, 2**70]),
        ("id/", UserId, [9, 10]),
        ("uuid/", UUID, [UUID(int=each) for each in (0, 255, 256, 2**128 - 1)]),
        ("time/", datetime, [NOON.replace(year=1900), NOON.replace(hour=14, tzinfo=east), NOON]),
        ("day/", date, [date.min, date(999, 12, 31), NOON.date(), date.max]),
        ("size/", Size, [Size.SMALL, Size.LARGE]),
        ("access/", Access, [Access(0), Access.WRITE, Access.READ | Access.WRITE]),
        ("sale/", tuple[Color, date], [(Color.BLUE, date.max), (Color.RED, date.min), (Color.RED, date.max)]),
        ("pair/", tuple[str, int], VISITS),
    ]:
        collection = db.collection(name, int, key=kind)
        for position, key in reversed([*enumerate(keys)]):
            await collection.put(key, position)

        assert await paged(collection) == keys
        assert await collection.get_many(keys) == [*range(len(keys))]


@pytest.mark.long
async def test_a_shorter_tuple_selects_the_keys_that_begin_with_it(db: aegis.Client, visits: Visits) -> None:
    async with db.snapshot() as view, db.transaction() as tx:
        for source in (visits, visits.within(view), visits.within(tx)):
            for query, expected in [
                ({"prefix": ("York",)}, YORK),
                ({"prefix": ("York", 2)}, [("York", 2)]),
                ({"prefix": ("York",), "start": ("York", 2)}, YORK[1:]),
                ({"prefix": ("York",), "start": ("A",), "end": ("York", 10)}, YORK[:2]),
                ({"prefix": ("York",), "start": ("Z",)}, []),
                ({"start": ("York",), "end": ("York/East",)}, VISITS[3:9]),
            ]:
                assert await paged(source, **query) == expected
                assert await paged(source, reverse=True, **query) == expected[::-1]
                assert [each.key async for each in source.scan(page_size=1, max_items=2, **query)] == expected[:2]
                assert await source.count(**query) == len(expected)


@pytest.mark.long
async def test_dates_and_enums_are_stored_as_their_text_and_value(db: aegis.Client) -> None:
    sales = db.collection("s/", int, key=tuple[Color, date, Size])
    for color in ("blue", "red"):
        await db.collection("s/", int, key=tuple[str, str, int]).put((color, "2026-01-01", 9), 1)

    [key] = await paged(sales, prefix=(Color.RED,), start=(Color.RED, NOON.date()))

    assert [(type(part), part) for part in key] == [(Color, Color.RED), (date, NOON.date()), (Size, Size.SMALL)]
    assert shown_key(sales.key(key)) == "s/('red', '2026-01-01', 9)"
    assert parse_key("s/('red', '2026-01-01', 9)", True) == sales.key(key)


@pytest.mark.parametrize(("kind", "key"), [(date, NOON), (date, "2026-01-01"), (Color, "red"), (Size, Access.READ)])
def test_a_date_or_enum_key_of_another_type_is_refused(kind: Any, key: Any) -> None:
    with pytest.raises(aegis.InvalidArgument, match=f"has the type {type(key).__name__}"):
        aegis.open().collection("c/", int, key=kind).key(key)


@pytest.mark.parametrize("kind", [Mixed, Enum, tuple[str, Mixed]])
def test_an_enum_key_needs_values_of_text_or_integers(kind: Any) -> None:
    with pytest.raises(aegis.InvalidArgument, match="an enum whose values are str or int"):
        aegis.open().collection("c/", int, key=kind)


async def test_a_stored_key_that_is_no_date_or_member_is_invalid() -> None:
    async with aegis.open() as db:
        for number, (kind, stored_kind, stored) in enumerate(
            [
                (tuple[date], tuple[str], ("20260101",)),
                (tuple[date], tuple[str, int], ("2026-01-01", 1)),
                (tuple[Color], tuple[str], ("green",)),
                (tuple[Size], int, 9),
                (date, int, 9),
                (Size, int, 11),
            ]
        ):
            await db.collection(f"{number}/", int, key=stored_kind).put(stored, 0)

            with pytest.raises(aegis.InvalidValue, match="the stored key is not a valid"):
                await db.collection(f"{number}/", int, key=kind).list()


@variants.quick("shards")
async def test_watches_and_mirrors_have_typed_keys(visits: Visits) -> None:
    async with visits.watch(prefix=("York",)) as changes, visits.mirror(("York",)) as mirror:
        assert list(mirror) == YORK
        assert (mirror["York", 2], ("York", 2) in mirror, "York" in mirror) == (2, True, False)
        await visits.put(("York\0", 7), 7)
        assert await changes.get(timeout=0.01) is None

        await visits.put(("York", 7), 7)

        assert (await changes.get()).key == ("York", 7)


@pytest.mark.long
async def test_keys_with_accidental_hash_tags_are_found_in_every_range(db: aegis.Client) -> None:
    numbers = db.collection("n/", int, key=tuple[int, int])
    tagged = int.from_bytes(b"{a}")
    keys = sorted((first, second) for first in (123, tagged - 1, tagged, tagged + 1) for second in (1, 125, tagged))
    for key in keys:
        await numbers.put(key, 0)

    assert hash_tag(numbers.key((tagged, 1))) == b"a"
    for position, key in enumerate(keys):
        assert await paged(numbers, start=key) == keys[position:]
        assert await paged(numbers, prefix=key[:1]) == [each for each in keys if each[0] == key[0]]


async def test_a_key_of_the_wrong_type_is_refused(db: aegis.Client) -> None:
    for kind, key, message in [
        (int, True, "has the type bool: this collection's keys are int"),
        (int, 2**3000, "too large"),
        (UUID, str(UUID(int=1)), "has the type str"),
        (datetime, NOON.replace(tzinfo=None), "has no time zone"),
        (datetime, datetime.max.replace(tzinfo=timezone(-timedelta(hours=1))), "out of range"),
        (tuple[str, int], ("York",), "has the length 1"),
        (tuple[str, int], ("York", 1, 2), "has the length 3"),
        (tuple[str, int], ["York", 1], "has the type list"),
        (tuple[str, int], ("York", "1"), "has the type str at index 1"),
    ]:
        with pytest.raises(aegis.InvalidArgument, match=message):
            await db.collection("k/", int, key=kind).put(key, 1)
    for kind in (float, bool, tuple, tuple[()], tuple[int, ...], int | None, "int"):
        with pytest.raises(aegis.InvalidArgument, match="give str, int, UUID, datetime"):
            db.collection("k/", int, key=kind)
    with pytest.raises(aegis.InvalidArgument, match="give start= and end="):
        await db.collection("k/", int, key=int).count(prefix=1)

    assert await db.count() == 0


@pytest.mark.long
async def test_a_foreign_key_under_the_prefix_raises_invalid_value(db: aegis.Client, visits: Visits) -> None:
    for foreign in (b"v/", b"v/text", db.collection("v/", int, key=tuple[int, int]).key((1, 1))):
        await db.put(foreign, "1")

        with pytest.raises(aegis.InvalidValue, match=r"the stored key is not a valid tuple\[str, int\]"):
            await visits.list()
        await db.delete(foreign)


@pytest.mark.long
async def test_a_damaged_forged_or_foreign_cursor_is_refused(db: aegis.Client, visits: Visits) -> None:
    cursor = (await visits.list(prefix=("York",), limit=1)).cursor
    span = visits._schema.keys.span(("York",), None, None)
    changed = [cursor[:at] + ("B" if cursor[at] == "A" else "A") + cursor[at + 1 :] for at in range(len(cursor))]
    forged = [encode_cursor(span, False, position) for position in (b"u", span[1] + b"\1", b"w")]
    cut = [cursor[:length] for length in range(len(cursor))]
    others = ["é", "a+b/", b"x", 1]
    queries = [{"prefix": ("York",), "cursor": each} for each in (*changed, *forged, *cut, cursor + "=", *others)]
    queries += [{"cursor": cursor}, {"cursor": cursor, "prefix": ("York",), "reverse": True}]

    for query in queries:
        with pytest.raises(aegis.InvalidArgument, match="is damaged or belongs to another query"):
            await visits.list(**query)
    with pytest.raises(aegis.InvalidArgument, match="another query"):
        await db.collection("w/", int, key=tuple[str, int]).list(prefix=("York",), cursor=cursor)
    assert b"v/" not in urlsafe_b64decode(cursor + "==")


async def test_take_returns_the_object_and_leaves_an_invalid_one(db: aegis.Client, visits: Visits) -> None:
    await db.put(visits.key(("Bath", 1)), "many")

    assert [await visits.take(("York", 2)), await visits.take(("York", 2))] == [2, None]
    async with db.transaction() as tx:
        assert await visits.within(tx).take(("York", 10)) == 10
    with pytest.raises(aegis.InvalidValue):
        await visits.take(("Bath", 1))

    assert [await visits.count(prefix=(city,)) for city in ("Bath", "York")] == [1, 1]


@pytest.mark.long
async def test_an_unknown_take_settles_to_the_object(db: aegis.Client, visits: Visits, monkeypatch: Any) -> None:
    take = db.take

    async def lose_reply(key: bytes, **options: Any) -> None:
        async def settle(timeout: float | None) -> aegis.Settled:
            return aegis.Settled(True, await take(key))

        raise aegis.OutcomeUnknown("take", "no reply", settle)

    monkeypatch.setattr(db, "take", lose_reply)
    with pytest.raises(aegis.OutcomeUnknown) as raised:
        await visits.take(("York", 10))

    assert await raised.value.settle() == (True, 10)


@pytest.mark.long
async def test_a_take_that_is_unknown_twice_settles_to_the_object(
    db: aegis.Client, visits: Visits, monkeypatch: Any
) -> None:
    outcomes = [aegis.Settled(True, await db.get(visits.key(("York", 10)))), None, None]

    async def attempt(*arguments: Any, **options: Any) -> aegis.Settled:
        if (outcome := outcomes.pop()) is None:
            raise aegis.OutcomeUnknown("take", "no reply", attempt)
        return outcome

    monkeypatch.setattr(db, "take", attempt)
    with pytest.raises(aegis.OutcomeUnknown) as first:
        await visits.take(("York", 10))
    with pytest.raises(aegis.OutcomeUnknown) as second:
        await first.value.settle()

    assert await second.value.settle() == (True, 10)


@pytest.mark.long
async def test_invalid_value_names_a_typed_key_by_its_parts(db: aegis.Client, visits: Visits) -> None:
    await db.put(stored := visits.key(("York", 200)), "many")

    with pytest.raises(aegis.InvalidValue, match=r"^key \('York', 200\) of '\w+/': the stored value") as raised:
        await visits.list()

    assert raised.value.key.encode(errors="surrogateescape") == stored


@variants.quick("shards")
async def test_increment_gives_only_a_new_key_its_ttl(db: aegis.Client, visits: Visits) -> None:
    hour, batch = timedelta(hours=1), db.batch()

    assert [await visits.increment(key, ttl=hour) for key in (("Bath", 1), ("York", 2))] == [1, 3]
    visits.within(batch).increment(("Bath", 2), 5, ttl=hour).increment(("York", 2), ttl=hour)
    assert (await batch.commit()).results == (5, 4)
    async with db.transaction() as tx:
        assert [await visits.within(tx).increment(key, ttl=hour) for key in (("Bath", 3), ("York", 2))] == [1, 5]

    assert all([0 < await db.ttl(visits.key(("Bath", number))) <= 3600 for number in (1, 2, 3)])
    assert await db.ttl(visits.key(("York", 2))) == math.inf
    with pytest.raises(aegis.InvalidArgument, match="needs a collection of int"):
        await db.collection("s/", str).increment("a")


@variants.quick("shards")
async def test_delete_range_stays_within_the_collection(db: aegis.Client, visits: Visits) -> None:
    for query in ({}, {"prefix": ()}, {"prefix": (), "end": ("Z",)}, {"prefix": ("York",), "all_keys": True}):
        with pytest.raises(aegis.InvalidArgument, match=r"give either a range|the prefix is empty"):
            await visits.delete_range(**query)

    assert await visits.delete_range(prefix=("York",), start=("Z",)) == 0
    assert await visits.delete_range(prefix=("York",)) == 3
    async with db.transaction() as tx:
        assert await visits.within(tx).delete_range(end=("York",)) == 3
    assert await visits.delete_range(all_keys=True) == 9
    assert [item.key for item in await db.list()] == [b"u", b"w"]


def test_the_key_type_defaults_to_str_at_run_time() -> None:
    for generic in (aegis.Collection, aegis.Entry, aegis.EntryPage, aegis.EntryChange, sync.CollectionWatch):
        assert (get_args(generic[bytes]), get_args(generic[bytes, int])) == ((bytes, str), (bytes, int))


def test_the_blocking_api_has_typed_keys_and_pages() -> None:
    with sync.open(shards=Sharding("range", replication_factor=1)) as db:
        counters = db.collection("c/", int, key=int)
        with counters.watch() as changes:
            assert changes.get(timeout=0.01) is None
            assert [counters.increment(key, key) for key in (10, 9, 8)] == [10, 9, 8]
            assert changes.get().key == 10

        assert [entry.key for entry in counters.list(cursor=counters.list(limit=1).cursor)] == [9, 10]
        assert [entry.key for entry in counters.scan(max_items=2, reverse=True)] == [10, 9]
        assert (counters.take(8), counters.delete_range(start=10), counters.count()) == (8, 1, 1)
