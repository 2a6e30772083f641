"""Indexed collections: writes, lookups, expiry, builds, checks and drops, and their numbers of requests."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import Index, Interval, sync
from aegis_replication._client.collections.indexes import cleanup, lookups, maintenance, statuses, writes
from aegis_replication._client.declared_prefixes import DeclaredPrefixes
from aegis_replication._client.rpc.cancelled_writes import InterruptedWrites
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.transactions import attempt
from aegis_replication.errors import OutcomeUnknown, Settled
from aegis_replication.state_machine.commands import GetMany, Range, Swap
from tests.support import variants

ROOT = "__aegis__/index/"
BY_EMAIL, BY_CITY = Index("email", unique=True), Index("city", "age")


@dataclass
class User:
    email: str | None
    city: str = "York"
    age: int | None = 30


Users = aegis.Collection[User]


@pytest.fixture(params=[{}, {"shards": 3}], ids=["one group", "shards"])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[aegis.Client]:
    async with aegis.open(**request.param) as database:
        yield database


one_group = pytest.mark.parametrize("db", [{}], indirect=True, ids=["one group"])
shards = pytest.mark.parametrize("db", [{"shards": 3}], indirect=True, ids=["shards"])


def declare(db: Any, *indexes: Index) -> Any:
    return db.collection("users/", User, indexes=indexes)


@pytest.fixture
async def users(db: aegis.Client) -> Users:
    users = declare(db, BY_EMAIL, BY_CITY)
    await users.build_indexes()
    return users


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 10)


async def fill(users: Users, count: int) -> list[str]:
    """Store `count` users of York, whose keys and ages have the same order, and return their keys."""
    keys = [f"{age:03}" for age in range(count)]
    await asyncio.gather(*[users.put(key, User(f"{key}@x", age=int(key))) for key in keys])
    return keys


async def found(source: Any, **query: Any) -> list[str]:
    return [entry.key for entry in await source.find(**query)]


async def entries(db: aegis.Client) -> list[bytes]:
    return [each.key async for each in db.scan(prefix=ROOT) if each.key.split(b"\0")[2].startswith(b"e")]


async def cleaned(db: aegis.Client) -> None:
    """Wait for the client's background cleanups."""
    while cleanup.STARTED.get(db._exchange):
        await db.get("any")


def before_records_are_read(monkeypatch: pytest.MonkeyPatch, change: Callable[[], Awaitable[Any]]) -> None:
    """Run `change` once, between the general path's read of the entries and its read of the records."""
    get_many, pending = lookups.LookupReads.get_many, [change]

    async def delayed(live: Any, keys: Any) -> Any:
        if pending:
            await pending.pop()()
        return await get_many(live, keys)

    monkeypatch.setattr(lookups.LookupReads, "get_many", delayed)
    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))


class Interrupted(Exception):
    pass


def interrupt(step: aegis.IndexProgress) -> None:
    raise Interrupted


# --- writes ---


@pytest.mark.promise("A record and its indexes change together")
async def test_a_duplicate_is_refused_with_the_index_and_the_other_key(users: Users) -> None:
    await users.put("ada", User("a@x"))

    with pytest.raises(aegis.UniqueViolation, match=r"Index\('email', unique=True\).*'bob'.*'ada'") as raised:
        await users.put("bob", User("a@x"))

    assert (raised.value.index, raised.value.key, raised.value.other_key) == (BY_EMAIL, "bob", "ada")
    assert await found(users, city="York") == ["ada"]


@pytest.mark.long
async def test_none_is_indexed_and_not_unique(users: Users) -> None:
    await users.put("ada", User(None, age=None))
    await users.put("bob", User(None))

    assert await found(users, email=None) == await found(users, city="York", age=Interval()) == ["ada", "bob"]
    assert await found(users, city="York", age=Interval(end=99)) == ["bob"]


@pytest.mark.promise("A record and its indexes change together")
async def test_every_write_returns_its_usual_result_and_leaves_no_stale_entry(db: aegis.Client, users: Users) -> None:
    keys = await fill(users, 7)

    version = await users.put("000", User("new@x", "Bath"))
    assert await users.find_one(email="new@x") == aegis.Entry("000", User("new@x", "Bath"), version)
    assert await users.cas("000", User("z@x"), expect_version=0) == Swap(False, version)
    swap = await users.cas("000", User("z@x"), expect_version=version)
    assert await users.delete("000") == swap.version
    assert await users.delete("000") == await users.touch("000", 5) == 0
    assert await users.cas("001", None, expect=User("001@x", age=1)) == Swap(True, 0)
    assert await users.take("002") == User("002@x", age=2)
    assert await users.delete_range(start=keys[3], limit=3) == 3
    assert await users.delete_range(all_keys=True) == 1
    assert await entries(db) == []


@pytest.mark.long
async def test_concurrent_writers_of_one_key_all_finish(db: aegis.Client, users: Users) -> None:
    versions = await asyncio.gather(*[users.put("ada", User(f"{n}@x", age=n)) for n in range(24)])

    assert len({*versions}) == 24
    assert len(await entries(db)) == 2


@pytest.mark.long
async def test_one_of_several_concurrent_claims_of_a_unique_value_succeeds(users: Users) -> None:
    results = await asyncio.gather(*[users.put(f"{n}", User("a@x")) for n in range(8)], return_exceptions=True)

    assert sorted(type(each).__name__ for each in results) == ["UniqueViolation"] * 7 + ["int"]


@pytest.mark.long
async def test_concurrent_tasks_of_one_transaction_cannot_share_a_unique_value(db: aegis.Client, users: Users) -> None:
    async with db.transaction() as tx:
        await asyncio.gather(*[users.within(tx).put(key, User("a@x")) for key in "ab"], return_exceptions=True)

    assert await users.count() == 1


@pytest.mark.long
async def test_transact_retries_a_duplicate_that_came_from_an_outdated_read(db: aegis.Client, users: Users) -> None:
    async def register(key: str, tx: aegis.Transaction) -> None:
        number = await tx.increment("number")
        if (key, number) == ("ada", 1):
            await asyncio.create_task(db.transact(partial(register, "bob")), context=Context())
        await users.within(tx).put(key, User(f"{number}@x"))

    await db.transact(partial(register, "ada"))

    assert await users.get_many(["bob", "ada"]) == [User("1@x"), User("2@x")]


@pytest.mark.long
async def test_only_one_task_of_a_transaction_takes_a_record(db: aegis.Client, users: Users) -> None:
    await users.put("ada", User("a@x"))

    async with db.transaction() as tx:
        taken = await asyncio.gather(*[users.within(tx).take("ada") for _ in range(2)])

    assert [each for each in taken if each] == [User("a@x")]


@pytest.mark.long
@one_group
async def test_a_range_too_large_for_a_transaction_stays_whole(db: Any, users: Users, monkeypatch: Any) -> None:
    await fill(users, 10)
    monkeypatch.setattr(attempt, "OPERATIONS_PER_BATCH_MAX", 40)

    async with db.transaction() as tx:
        with pytest.raises(aegis.LimitExceeded):
            await users.within(tx).delete_range(all_keys=True)

    assert await users.count() == 10


@one_group
async def test_a_partial_delete_range_is_not_reported_as_committed(db: Any, users: Users, monkeypatch: Any) -> None:
    async def lag(group: Group, name: str, deadline: float) -> None:
        raise aegis.NotEverywhere(name, ("n3",), "no answer in time")

    await fill(users, 3)
    monkeypatch.setattr(writes, "DELETE_STEP_KEYS", 1)
    monkeypatch.setattr(Group, "wait_applied", lag)

    with pytest.raises(OutcomeUnknown):
        await users.delete_range(all_keys=True, consistency="all")

    assert await users.count() == 2


@one_group
async def test_a_delete_range_whose_first_step_is_refused_has_a_known_outcome(users: Users, monkeypatch: Any) -> None:
    await fill(users, 3)
    monkeypatch.setattr(attempt.Attempt, "_submit", AsyncMock(side_effect=aegis.PermissionDenied("read only")))

    with pytest.raises(aegis.PermissionDenied):
        await users.delete_range(all_keys=True)


@one_group
async def test_a_lease_lost_between_steps_of_delete_range_is_reported(db: Any, users: Users, monkeypatch: Any) -> None:
    async def cancel_second_step(*arguments: Any, **options: Any) -> int:
        if await users.count() < 3:
            raise asyncio.CancelledError
        return await step(*arguments, **options)

    await fill(users, 3)
    step, block = writes.TransactionWrites.delete_range, InterruptedWrites()
    monkeypatch.setattr(writes, "DELETE_STEP_KEYS", 1)
    monkeypatch.setattr(writes.TransactionWrites, "delete_range", cancel_second_step)
    block.begin()
    block.is_lost = True

    with pytest.raises(asyncio.CancelledError):
        await users.delete_range(all_keys=True)

    assert [error.what for error in block.errors] == ["delete_range"]


@pytest.mark.long
async def test_a_write_that_changes_no_indexed_field_touches_no_entry(db: aegis.Client) -> None:
    users = declare(db, BY_EMAIL, Index("city"))
    await users.put("ada", User("a@x"))
    before = await db.list(prefix=ROOT)

    await users.put("ada", User("a@x", age=31))

    assert await db.list(prefix=ROOT) == before


@one_group
async def test_an_invalid_stored_value_can_be_overwritten_and_deleted(db: aegis.Client, users: Users) -> None:
    for key in await fill(users, 2):
        await db.put(users.key(key), "[]")

    with pytest.raises(aegis.InvalidValue, match="users/000"):
        await users.find(city="York")
    await users.put("000", User("001@y"))
    await users.delete("001")

    assert await found(users, city="York") == ["000"]


@one_group
async def test_a_value_too_long_for_a_key_is_refused(users: Users) -> None:
    with pytest.raises(aegis.InvalidValue, match=r"Index\('email'.*the limit is 65,536"):
        await users.put("ada", User("a" * 70_000))

    assert await users.count() == 0


@one_group
async def test_a_batch_refuses_to_write_to_an_indexed_collection(db: aegis.Client, users: Users) -> None:
    view = users.within(db.batch()).require("ada", expect_version=0)

    for write in (lambda: view.put("ada", User("a@x")), lambda: view.delete("ada")):
        with pytest.raises(aegis.InvalidArgument, match="write in a transaction"):
            write()


@one_group
async def test_settle_gives_the_result_of_the_call(db: Any, users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    write = db._dispatcher.write

    async def lose_reply(*arguments: Any, **options: Any) -> Any:
        async def settle(timeout: float | None) -> Settled:
            return Settled(True, result)

        if result := await write(*arguments, **options):
            raise OutcomeUnknown("batch", "no reply", settle)
        return result

    async def settled(call: Awaitable[Any]) -> Any:
        with pytest.raises(OutcomeUnknown) as raised:
            await call
        return (await raised.value.settle()).result

    monkeypatch.setattr(db._dispatcher, "write", lose_reply)

    for email in ("a@x", "b@x"):
        assert await settled(users.put("ada", User(email))) == (version := (await db.get("users/ada")).version)
    assert await settled(users.cas("ada", User("c@x"), expect_version=version)) == Swap(True, version + 1)
    assert await settled(users.take("ada")) == User("c@x")


# --- lookups ---


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
async def test_stale_entries_change_neither_pages_nor_counts(db: aegis.Client, users: Users, reverse: bool) -> None:
    keys = await fill(users, 16)
    for key in keys[3:9]:
        await db.delete(users.key(key))
    query: dict[str, Any] = {"city": "York", "age": Interval(1, 12)}

    async with db.snapshot() as view:
        for source in (users.within(view), users):
            first = await source.find(**query, limit=4, reverse=reverse)
            rest = await source.find(**query, limit=4, reverse=reverse, cursor=first.cursor)

            assert [each.key for each in (*first, *rest)] == sorted(keys[1:3] + keys[9:12], reverse=reverse)
            assert (len(first.items), rest.cursor, await source.count(**query)) == (4, None, 5)


@pytest.mark.long
async def test_a_lookup_removes_the_stale_entries_that_it_meets(db: aegis.Client, users: Users) -> None:
    await fill(users, 3)
    await db.delete_range(prefix="users/")

    await users.count(city="York")
    await cleaned(db)

    assert [b"unique" in key for key in await entries(db)] == [True] * 3


@pytest.mark.long
async def test_a_record_that_moves_during_a_lookup_is_returned_once(users: Users, monkeypatch: Any) -> None:
    await fill(users, 3)
    await users.find(city="York")
    before_records_are_read(monkeypatch, lambda: users.put("002", User("002@x", age=-1)))

    assert await found(users, city="York") == ["002", "000", "001"]


@pytest.mark.long
@shards
async def test_a_page_has_a_record_that_moves_between_shards(users: Users, monkeypatch: pytest.MonkeyPatch) -> None:
    async def move_after_each_shard(layout: Layout, queries: Any, *arguments: Any) -> dict[Any, Any]:
        replies: dict[Any, Any] = {}
        for shard, query in queries.items():
            replies |= await read_each(layout, {shard: query}, *arguments)
            if type(query) is Range:
                await users.put("ada", User("a@x", age=next(ages)))
        return replies

    await users.put("ada", User("a@x"))
    read_each, ages = Layout.read_each, iter(range(1_000))
    monkeypatch.setattr(Layout, "read_each", move_after_each_shard)

    assert [await found(users, city="York") for _ in range(8)] == [["ada"]] * 8


@pytest.mark.promise("A lookup by a unique value sees every earlier write")
async def test_a_unique_value_that_changes_its_owner_is_always_found(db: Any, users: Users, monkeypatch: Any) -> None:
    async def hand_over(tx: aegis.Transaction) -> None:
        await users.within(tx).delete("ada")
        await users.within(tx).put("bob", User("a@x"))

    await users.put("ada", User("a@x"))
    await users.find(email="a@x")
    get_entry, pending = lookups.LookupReads.get_entry, [hand_over]

    async def hand_over_after_the_entry(live: Any, key: bytes) -> Any:
        entry = await get_entry(live, key)
        if pending:
            await db.transact(pending.pop())
        return entry

    monkeypatch.setattr(lookups.LookupReads, "get_entry", hand_over_after_the_entry)
    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))

    assert await found(users, email="a@x") == ["bob"]


@pytest.mark.long
@one_group
async def test_a_value_that_passes_to_another_record_is_always_found(db: Any, monkeypatch: Any) -> None:
    async def hand_over(tx: aegis.Transaction) -> None:
        await users.within(tx).put("ada", User("a@x", "Hull"))
        await users.within(tx).put("bob", User("b@x"))

    users = declare(db, Index("city"))
    await users.build_indexes()
    await users.put("ada", User("a@x"))
    await users.find(city="York")
    before_records_are_read(monkeypatch, lambda: db.transact(hand_over))

    assert await found(users, city="York") == ["bob"]


@pytest.mark.long
@one_group
async def test_a_client_whose_cleanup_is_denied_tries_no_other(db: Any, users: Users, monkeypatch: Any) -> None:
    async def deny(*arguments: Any, **options: Any) -> None:
        denied.append(arguments)
        raise aegis.PermissionDenied("no role")

    await users.put("ada", User("a@x"))
    await db.delete("users/ada")
    denied: list[Any] = []
    monkeypatch.setattr(cleanup, "remove_stale", deny)

    for _ in range(3):
        assert await found(declare(db, BY_CITY), city="York") == []
        await db.get("any")

    assert len(denied) == 1


@pytest.mark.long
async def test_a_lookup_notices_that_its_index_was_dropped_or_rebuilt(db: Any, users: Users, monkeypatch: Any) -> None:
    keys = await fill(users, 3)
    await users.find(city="York", age=1)
    await declare(db).drop_undeclared_indexes()
    before_records_are_read(monkeypatch, declare(db, BY_CITY).build_indexes)

    assert await found(users, city="York") == keys
    with pytest.raises(aegis.IndexNotReady, match="build_indexes"):
        await users.find(email="001@x")


@pytest.mark.long
async def test_a_transaction_sees_its_own_writes_and_admits_no_phantom(db: aegis.Client, users: Users) -> None:
    await fill(users, 3)
    view = users.within(tx := db.transaction())
    await view.put("000", User("a@x", age=9))
    assert await view.cas("001", None, expect=User("001@x", age=1))
    assert await view.delete_range(prefix="002") == 1
    assert (await found(view, city="York"), await view.find_one(email="000@x")) == (["000"], None)

    await users.put("bob", User("b@x"))

    with pytest.raises(aegis.Conflict):
        await tx.commit()


@variants.quick("query3-one or more fields-one group", "query4-city = 3 has the type int: give str-one group")
@one_group
@pytest.mark.parametrize(
    ("query", "message"),
    [
        ({"age": 3}, r"declare and build Index\('age'\)"),
        ({"city": Interval("A"), "age": 3}, r"declare and build Index\('age', 'city'\)"),
        ({"city": Interval(), "age": Interval()}, "at most one"),
        ({}, "one or more fields"),
        ({"city": 3}, "city = 3 has the type int: give str"),
        ({"city": "York", "age": Interval(True)}, "type bool: give int"),
        ({"city": "York", "limit": 0}, "limit = 0"),
        ({"city": "York", "cursor": "x"}, "damaged"),
    ],
)
async def test_a_bad_query_is_refused(users: Users, query: dict[str, Any], message: str) -> None:
    with pytest.raises(aegis.InvalidArgument, match=message):
        await users.find(**query)


@one_group
async def test_bad_arguments_are_named_and_change_nothing(users: Any) -> None:
    await users.put("ada", User("a@x"))

    for call, message in [
        (lambda: users.find("York"), "give each field once"),
        (lambda: users.find({"city": "York"}, city="Hull"), "give each field once"),
        (lambda: users.find({1: "York"}), "name of a field as text"),
        (lambda: users.build_indexes(progress=True), "give a plain function"),
        (lambda: users.check_indexes(progress=asyncio.sleep), "give a plain function"),
        (lambda: users.delete_range(start="a", limit=-1), r"limit = -1: give 0 \(all\)"),
        (lambda: users.cas("ada", None), "expect"),
        (lambda: users.cas("ada", None, expect_version=-1), "expect"),
    ]:
        with pytest.raises(aegis.InvalidArgument, match=message):
            await call()

    assert await found(users, city="York") == ["ada"]


@one_group
@pytest.mark.parametrize("scope", ["transaction", "snapshot"])
async def test_an_unbuilt_index_serves_no_lookup_in_a_scope(db: aegis.Client, scope: str) -> None:
    users = declare(db, BY_EMAIL)

    async with getattr(db, scope)() as opened:
        with pytest.raises(aegis.IndexNotReady, match="build_indexes"):
            await users.within(opened).find(email="a@x")


@pytest.mark.long
@pytest.mark.parametrize("db", [{"shards": aegis.Sharding("range", replication_factor=1)}], indirect=True)
async def test_a_miss_is_checked_against_a_status_in_another_shard(db: Any, monkeypatch: Any) -> None:
    await (users := declare(db, BY_EMAIL)).build_indexes()
    await users.put("ada", User("a@x"))
    await aegis.Cluster(db).split(2, at=users._indexes.declared[0].entries)
    await db.count()  # the client learns of the split
    assert await users.find_one(email="b@x") is None
    get = lookups.LookupReads.get

    async def drop_first(*arguments: Any) -> Any:
        await declare(db).drop_undeclared_indexes()
        return await get(*arguments)

    monkeypatch.setattr(lookups, "read_joined", AsyncMock(return_value=None))
    monkeypatch.setattr(lookups.LookupReads, "get", drop_first)

    with pytest.raises(aegis.IndexNotReady):
        await users.find_one(email="a@x")


@pytest.mark.long
@one_group
async def test_collections_with_nested_prefixes_have_separate_indexes(db: aegis.Client, users: Users) -> None:
    db._dispatcher.prefixes = DeclaredPrefixes()  # as if another client declared the inner one
    archive = db.collection("users/archive/", User, indexes=[BY_EMAIL])
    db._dispatcher.prefixes = DeclaredPrefixes()
    await archive.build_indexes()
    await archive.put("ada", User("a@x"))
    await users.put("ada", User("a@x"))

    assert await declare(db).drop_undeclared_indexes() == ["city:str,age:int", "unique email:str"]
    assert await found(archive, email="a@x") == ["ada"]
    db._dispatcher.prefixes = DeclaredPrefixes()
    with pytest.raises(aegis.InvalidArgument, match="would contain its own indexes"):
        db.collection("", User, indexes=[BY_EMAIL])


@variants.quick("30-one group")
@one_group
@pytest.mark.parametrize("size", [30, 300])
async def test_calls_need_a_fixed_number_of_requests(users: Users, size: int, monkeypatch: Any) -> None:
    async def requests(call: Awaitable[Any]) -> list[Any]:
        sent.clear()
        await call
        return [len(each.keys) if type(each) is GetMany else type(each).__name__ for each in sent]

    def record(send: Any) -> Any:
        return lambda request, *arguments, **options: (sent.append(request), send(request, *arguments, **options))[1]

    await fill(users, size)
    await asyncio.gather(users.find(email=""), users.find(city=""))
    sent: list[Any] = []
    monkeypatch.setattr(users._indexes.client.dispatcher, "may_be_local", lambda _: False)  # a local read is no request
    group: Group = users._indexes.client.dispatcher.unsharded
    for method in ("write", "read"):
        monkeypatch.setattr(group, method, record(getattr(group, method)))

    assert await requests(users.put("ada", User("a@x"))) == ["Batch"]
    assert await requests(users.find_one(email="a@x")) == ["Join"]
    assert await requests(users.find_one(email="nobody")) == ["Join"]
    assert await requests(users.find(city="York", limit=20)) == ["Join"]
    assert await requests(users.count(city="York")) == ["Join"]
    assert await requests(users.delete("ada")) == ["Get", "Batch"]
    assert await requests(users.put("000", User("b@x"))) == ["Get", "Batch"]


@pytest.mark.long
@shards
async def test_a_write_checks_the_status_in_a_shard_that_it_uses_anyway(db: Any, users: Users) -> None:
    indexes, shard_of = users._indexes, db._dispatcher.key_router.layout.id_of

    for key in map(users.key, "abcdefghijklmnop"):
        assert shard_of(statuses.status_key_beside(indexes, indexes.declared[0], [key])) == shard_of(key)


# --- expiry ---


@one_group
async def test_entries_follow_the_expiry_of_their_record(db: Any, users: Users) -> None:
    async def ttls() -> list[float]:
        return [await db.ttl(key) for key in await entries(db)]

    await users.put("ada", User("a@x"), ttl=100)
    assert all(ttl < 102 for ttl in await ttls())
    assert min(await ttls()) > await db.ttl("users/ada")
    await users.touch("ada", 5_000)
    assert all(4_000 < ttl < 5_002 for ttl in await ttls())
    await users.put("ada", User("a@x"))
    assert await ttls() == [math.inf] * 2
    async with db.lease() as lease:
        await users.put("ada", User("a@x"), lease=lease)
    assert await entries(db) == []


@variants.quick("build-one group")
@one_group
@pytest.mark.parametrize("remedy", ["build", "repair"])
async def test_entries_stop_expiring_if_a_raw_write_has_extended_their_record(db: Any, remedy: str) -> None:
    users = declare(db, BY_EMAIL, BY_CITY)
    if remedy == "repair":
        await users.build_indexes()
    for key in ("ada", "bob", "eve"):
        await users.put(key, User(f"{key}@x"), ttl=100)
    await declare(db).put("ada", User("ada@x"))
    await db.touch("users/bob", 5_000)

    await (users.build_indexes() if remedy == "build" else users.check_indexes(repair=True))

    assert [await db.ttl(key) == math.inf for key in await entries(db)] == [True, True, False] * 2
    assert await users.check_indexes()


@shards
async def test_with_shards_entries_outlive_their_record_until_a_sweep(db: Any, users: Users, monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 1)
    async with db.lease() as lease:
        await users.put("ada", User("a@x"), lease=lease)
        await cleaned(db)
    assert [await db.ttl(key) for key in await entries(db)] == [math.inf] * 2

    await users.put("bob", User("b@x"), ttl=100)
    await cleaned(db)

    assert len(await entries(db)) == 2


@pytest.mark.long
async def test_a_removed_record_does_not_block_its_unique_value(db: aegis.Client, users: Users) -> None:
    await users.put("ada", User("a@x"))
    await db.delete("users/ada")

    await users.put("bob", User("a@x"))

    assert await found(users, email="a@x") == ["bob"]


# --- builds, checks and drops ---


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
async def test_an_interrupted_build_resumes_and_serves_no_lookup_meanwhile(db: aegis.Client) -> None:
    keys, steps = await fill(declare(db), 25), []
    with pytest.raises(Interrupted):
        await declare(db, BY_CITY).build_indexes(progress=interrupt)
    users = declare(db, BY_CITY)
    with pytest.raises(aegis.IndexNotReady):
        await users.count(city="York")

    await users.build_indexes(progress=steps.append)

    assert [(each.done, each.total) for each in steps] == [(20, 25), (25, 25)]
    assert await found(users, city="York") == keys


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
async def test_two_builders_finish_beside_writers(db: aegis.Client) -> None:
    keys, users = await fill(declare(db), 30), declare(db, BY_EMAIL, BY_CITY)

    moves = [users.put(key, User(f"{key}@y", "Bath")) for key in keys[::3]]
    await asyncio.gather(users.build_indexes(), declare(db, BY_CITY, BY_EMAIL).build_indexes(), *moves)

    assert await users.check_indexes() == aegis.IndexReport()
    assert await found(users, city="Bath") == keys[::3]


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
async def test_a_unique_build_lists_all_duplicates_and_resumes_before_them(db: aegis.Client) -> None:
    await fill(plain := declare(db), 25)
    await plain.put("001", User("000@x"))
    await plain.put("024", User("012@x"))
    users = declare(db, BY_EMAIL, BY_CITY)

    with pytest.raises(aegis.UniqueViolation) as raised:
        await users.build_indexes()
    assert raised.value.duplicates == (("001", "000"), ("024", "012"))
    assert (await users.check_indexes()).unbuilt == ["unique email:str"]
    await users.delete("000")
    await users.delete("024")
    await users.build_indexes()

    assert await found(users, email="000@x") + await found(users, email="012@x") == ["001", "012"]


@one_group
async def test_a_build_names_an_invalid_record(db: aegis.Client) -> None:
    await db.put("users/ada", "[]")

    with pytest.raises(aegis.InvalidValue, match="users/ada"):
        await declare(db, BY_CITY).build_indexes()


@one_group
async def test_a_build_halves_steps_that_are_too_large(db: aegis.Client, monkeypatch: Any) -> None:
    keys, users = await fill(declare(db), 40), declare(db, BY_CITY)
    monkeypatch.setattr("aegis_replication._client.transactions.attempt.OPERATIONS_PER_BATCH_MAX", 40)

    await users.build_indexes()

    assert await found(users, city="York") == keys


@pytest.mark.long
@one_group
async def test_long_entries_are_deleted_and_repaired_in_smaller_steps(db: aegis.Client, users: Users) -> None:
    for number in range(100):
        await users.put(f"{number % 2}/{number}", User(f"{number:060000}"))
    await db.delete_range(prefix="users/0/")

    assert await users.delete_range(prefix="1/") == 50
    assert (await users.check_indexes(repair=True)).stale == 100
    assert await entries(db) == []


@variants.quick("entry-one group")
@one_group
@pytest.mark.parametrize("lost", ["record", "entry"])
async def test_a_repair_raises_if_even_one_key_is_too_large(db: Any, users: Users, lost: str, monkeypatch: Any) -> None:
    await users.put("ada", User("a@x"))
    await db.delete("users/ada" if lost == "record" else (await entries(db))[0])
    monkeypatch.setattr(db, "transact", AsyncMock(side_effect=aegis.LimitExceeded("too large", 2, 1)))

    with pytest.raises(aegis.LimitExceeded, match="too large"):
        await users.check_indexes(repair=True)


@pytest.mark.long
async def test_an_unbuilt_index_takes_no_query_from_an_earlier_one(db: aegis.Client) -> None:
    await declare(db, Index("email")).build_indexes()
    users = declare(db, Index("email"), BY_EMAIL)
    await users.put("ada", User("a@x"))

    assert await found(users, email="a@x") == ["ada"]


@pytest.mark.long
async def test_a_check_finds_and_repairs_what_plain_writes_have_bypassed(db: aegis.Client, users: Users) -> None:
    await fill(users, 3)
    await db.put("users/000", msgspec.json.encode(User("001@x", "Bath")))
    await db.put("users/bad", "[]")

    for repair in (False, True):
        report = await users.check_indexes(repair=repair)
        assert (bool(report), report.missing, report.stale) == (False, 1, 2)
        assert [(each.key, each.other_key) for each in report.duplicates] == [("000", "001")]
        assert [each.key for each in report.invalid] == ["users/bad"]

    report = await users.check_indexes()
    assert (report.missing, report.stale, await found(users, city="Bath")) == (0, 0, ["000"])


@pytest.mark.long
@pytest.mark.usefixtures("small_steps")
async def test_only_an_explicit_drop_removes_an_undeclared_index(db: aegis.Client, users: Users) -> None:
    keys, changed = await fill(users, 12), declare(db, Index("email"))
    await changed.build_indexes()
    assert await found(users, city="York") == keys

    with pytest.raises(Interrupted):
        await changed.drop_undeclared_indexes(progress=interrupt)
    with pytest.raises(aegis.IndexNotReady):
        await users.find(city="York")
    await changed.drop_undeclared_indexes()

    assert len(await entries(db)) == await changed.count(email=Interval()) == 12


@pytest.mark.long
@one_group
@pytest.mark.usefixtures("small_steps")
async def test_a_drop_stops_when_its_index_is_built_again(db: aegis.Client, users: Users) -> None:
    keys, drop = await fill(users, 12), maintenance.Maintenance.drop
    job = maintenance.Maintenance(declare(db, BY_EMAIL)._indexes, drop, None)
    await job.step()

    await users.build_indexes()
    while await job.step():
        pass

    assert await found(users, city="York") == keys


@pytest.mark.long
def test_the_blocking_api_has_the_same_calls() -> None:
    with sync.open(shards=2) as db:
        declare(db).put("ada", User("a@x"))
        users, counts = declare(db, BY_EMAIL, BY_CITY), []

        users.build_indexes(progress=lambda step: counts.append(users.count()))
        db.transact(lambda tx: users.within(tx).put("bob", User("b@x", age=users.within(tx).count(city="York"))))
        users.touch("ada", 100)

        assert [each.key for each in users.find(city="York")] == ["bob", "ada"]
        with db.snapshot() as view:
            assert users.within(view).find_one(email="b@x").value == User("b@x", age=1)
        assert (counts, bool(users.check_indexes()), users.drop_undeclared_indexes()) == ([1, 1], True, [])


@pytest.mark.long
def test_a_denial_names_the_prefix_whose_role_suffices(aegis_cluster_sync: Any) -> None:
    admin = aegis_cluster_sync.client()
    admin = aegis_cluster_sync.client(token=admin.add_user("root", "admin"))
    users, readable = (
        declare(aegis_cluster_sync.client(token=admin.add_user(role, role, prefix="users/")), BY_EMAIL, BY_CITY)
        for role in ("write", "read")
    )
    for call in (lambda: users.put("ada", User("a@x")), lambda: users.find(city="York"), users.build_indexes):
        with pytest.raises(aegis.PermissionDenied, match="on the prefix '__aegis__/index/users/'"):
            call()

    for role in ("write", "read"):
        admin.grant_role(role, role, prefix=f"{ROOT}users/")
    users.build_indexes()
    users.put("ada", User("a@x"))
    users.put("bob", User("b@x"))
    admin.delete("users/ada")

    assert [each.key for each in readable.find(city="York")] == ["bob"]
    assert readable.check_indexes().stale == 2
    assert users.drop_undeclared_indexes() == []
