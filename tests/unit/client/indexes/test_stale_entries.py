"""Stale entries neither fail a lookup nor weaken a transaction, and they go away by themselves."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._client.collections.indexes import cleanup, stale
from aegis_replication._client.collections.indexes.statuses import maintained
from aegis_replication._client.transactions import attempt
from aegis_replication.state_machine.commands import Batch, Put, Store
from tests.support.index_mutants import STALE
from tests.support.indexed_users import BY_CITY, BY_EMAIL, User, _db, _old, _users, found, one_group  # noqa: F401

LIMIT, COUNT = 45, 50  # the keys of a transaction, and the stale entries of each index


@pytest.fixture(params=[1_000, LIMIT], ids=["by key", "by range"])
def _limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempt, "OPERATIONS_PER_BATCH_MAX", LIMIT)
    monkeypatch.setattr(stale, "CONDITIONS_MAX", request.param)
    monkeypatch.setattr(cleanup, "STEP_ENTRIES", 8)


@pytest.fixture(name="orphaned")
async def _orphaned(db: Any, users: Any) -> Any:
    """The collection after all its records, which lived in York, have gone without their entries."""
    await asyncio.gather(*[users.put(f"{number:02}", User(f"{number}@x")) for number in range(COUNT)])
    await db.delete_range(prefix="users/")
    return users


async def entry_count(db: Any, users: Any) -> int:
    """Return the number of entries, once the client's cleanups have ended."""
    while cleanup.STARTED.get(db._exchange):
        await db.get("any")
    return sum([await db.count(prefix=index.entries) for index in users._indexes.declared])


async def revive(db: Any, users: Any, number: int) -> None:
    """Store a record without touching the entries that fit it, as a client of an earlier release does."""
    key = users.key(f"{number:02}")
    record = Put(key, msgspec.json.encode(User(f"{number}@x")))
    assert await db._write(Batch((record, maintained(users._indexes, key))), None, None)


# --- transactions ---


@pytest.mark.usefixtures("_limits")
async def test_skipped_entries_do_not_count_towards_the_limit_of_a_transaction(db: Any, orphaned: Any) -> None:
    async with db.transaction() as tx:
        assert await orphaned.within(tx).find_one(city="York") is None
        assert await orphaned.within(tx).count(city="York") == 0
        await orphaned.within(tx).put("ada", User("ada@x"))

    assert await found(orphaned, city="York") == ["ada"]


async def commits_after_a_revival(db: Any, users: Any) -> bool:
    with suppress(aegis.Conflict):
        async with db.transaction() as tx:
            assert await users.within(tx).count(city="York") == 0
            await revive(db, users, 25)
            await tx.put("none", "in York")
    return await db.get("none") is not None


@pytest.mark.usefixtures("_limits")
async def test_a_transaction_conflicts_if_a_skipped_entry_gets_its_record(db: Any, orphaned: Any) -> None:
    assert not await commits_after_a_revival(db, orphaned)


@one_group
@pytest.mark.parametrize("_limits", [LIMIT], indirect=True)
@pytest.mark.parametrize("name", ["skipped records aren't checked", "skipped records aren't read again"])
async def test_a_revival_detects_the_mutant(db: Any, orphaned: Any, _limits: None, name: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(*STALE[name])

    assert await commits_after_a_revival(db, orphaned)


@pytest.mark.parametrize("_limits", [LIMIT], indirect=True)
@pytest.mark.parametrize("change", ["write", "removal", "revival"])
async def test_only_a_revival_fails_a_commit_that_checks_a_range_of_records(
    db: Any, orphaned: Any, _limits: None, change: str, monkeypatch: Any
) -> None:
    async def check_and_change(self: Any) -> Any:
        monkeypatch.setattr(stale.StaleEntries, "_check_ranges", check_ranges)
        checks = await check_ranges(self)
        if change == "write":
            await orphaned.put("20b", User("b@x", "Bath"))
        else:
            await (orphaned.delete("20a") if change == "removal" else revive(db, orphaned, 25))
        return checks

    check_ranges = stale.StaleEntries._check_ranges
    await orphaned.put("20a", User("a@x", "Bath"))
    monkeypatch.setattr(stale.StaleEntries, "_check_ranges", check_and_change)

    with suppress(aegis.Conflict):
        async with db.transaction() as tx:
            await tx.put("count", str(await orphaned.within(tx).count(city="York")))

    assert (await db.get("count") is None) == (change == "revival")


async def test_the_removal_of_stale_entries_does_not_fail_a_transaction(db: Any, orphaned: Any) -> None:
    async with db.transaction() as tx:
        assert await orphaned.within(tx).count(city="York") == 0
        assert await orphaned.within(tx).find_one(email="1@x") is None
        await orphaned.within(tx).put("02", User("2@x"))
        await orphaned.within(tx).put("ada", User("3@x"))
        assert (await orphaned.check_indexes(repair=True)).stale == 2 * COUNT

    assert await found(orphaned, city="York") == ["02", "ada"]
    assert await orphaned.check_indexes()


@pytest.mark.usefixtures("_limits")
@pytest.mark.parametrize("query", [{"city": "York"}, {"email": "25@x"}], ids=["many", "one"])
async def test_a_skipped_record_may_change_if_its_entry_stays_stale(db: Any, orphaned: Any, query: Any) -> None:
    async with db.transaction() as tx:
        await tx.put("count", str(await orphaned.within(tx).count(**query)))
        await orphaned.put("25", User("new@x", "Bath"))

    assert (await db.get("count")).value == b"0"


async def test_a_transaction_conflicts_if_its_only_skipped_entry_gets_its_record(db: Any, orphaned: Any) -> None:
    tx = db.transaction()
    await tx.put("count", str(await orphaned.within(tx).count(email="25@x")))
    await revive(db, orphaned, 25)

    with pytest.raises(aegis.Conflict):
        await tx.commit()


@one_group
async def test_the_keys_of_skipped_records_do_not_count_towards_the_size_of_a_commit(db: Any, users: Any) -> None:
    value = users._indexes.declared[1].entry_of(users.key(""), User(None))[0]
    for number in range(30):  # only the values are long, which saves writing thousands of records
        keys = [b"%d-%d" % (number, each) for each in range(80)]
        assert await db._write(Batch(tuple(Put(value + key, b"p" + key.zfill(990)) for key in keys)), None, None)

    async with db.transaction() as tx:
        await tx.put("count", str(await users.within(tx).count(city="York")))

    assert (await db.get("count")).value == b"0"


async def test_a_write_does_not_rely_on_the_stale_entry_of_another_value(db: Any, orphaned: Any) -> None:
    async with db.transaction() as tx:
        assert await orphaned.within(tx).find_one(email="2@x") is None
        await orphaned.check_indexes(repair=True)
        await orphaned.within(tx).put("02", User("new@x"))

    assert await found(orphaned, email="new@x") == ["02"]


async def commits_without_its_entry(db: Any, users: Any) -> bool:
    with suppress(aegis.Conflict):
        async with db.transaction() as tx:
            await tx.put(users.key("02"), msgspec.json.encode(User("2@x")))
            await users.within(tx).put("02", User("2@x"))
            await users.check_indexes(repair=True)
    return not await users.check_indexes()


async def test_a_transaction_conflicts_if_an_entry_on_which_it_relies_is_removed(db: Any, orphaned: Any) -> None:
    assert not await commits_without_its_entry(db, orphaned)


@one_group
async def test_a_lost_entry_detects_the_mutant(db: Any, orphaned: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(*STALE["a write tolerates the removal of its entry"])

    assert await commits_without_its_entry(db, orphaned)


async def test_a_new_entry_fails_a_transaction_even_if_others_were_removed(db: Any, orphaned: Any) -> None:
    async def count_and_change() -> None:
        async with db.transaction() as tx:
            await tx.put("count", str(await orphaned.within(tx).count(city="York")))
            await orphaned.check_indexes(repair=True)
            await orphaned.put("ada", User("ada@x"))

    with pytest.raises(aegis.Conflict):
        await count_and_change()


# --- cleanups ---


@pytest.mark.parametrize("scope", [None, "snapshot", "transaction"])
async def test_a_lookup_removes_all_entries_that_it_skips(db: Any, orphaned: Any, scope: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(cleanup, "STEP_ENTRIES", 8)
    await orphaned.put("00", User("0@x", "Bath"))

    if scope is None:
        assert await orphaned.count(city="York") == 0
    else:
        async with getattr(db, scope)() as view:
            assert await orphaned.within(view).count(city="York") == 0

    assert await entry_count(db, orphaned) == COUNT + 1


async def test_a_transaction_that_rolls_back_removes_the_entries_that_it_has_skipped(db: Any, orphaned: Any) -> None:
    async with db.transaction() as tx:
        await orphaned.within(tx).count(city="York")
        await tx.rollback()

    assert await entry_count(db, orphaned) == COUNT


async def test_writers_remove_the_entries_of_expired_records_whose_keys_they_reuse(
    db: Any, users: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 1)
    for number in range(3):
        async with db.lease() as lease:
            await users.put("ada", User(f"{number}@x", f"city {number}"), lease=lease)

            assert await entry_count(db, users) == 2


async def test_a_build_removes_the_entries_that_a_bypassing_update_has_outdated(
    db: Any, users: Any, old: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 1)
    await users.put("ada", User("ada@x"))
    await old.put("ada", User("new@x", "Bath"))

    await users.build_indexes()

    assert await entry_count(db, users) == 2


async def test_a_build_removes_the_entries_of_records_that_are_gone(db: Any, orphaned: Any) -> None:
    await orphaned.build_indexes()

    assert await entry_count(db, orphaned) == 0


async def test_a_closing_client_finishes_the_cleanup_of_its_lookup(db: Any, orphaned: Any) -> None:
    await orphaned.count(city="York")

    await cleanup.finish_sweeps(db._exchange)

    assert not cleanup.STARTED[db._exchange]


@one_group
async def test_sweeps_read_about_as_many_bytes_as_are_written(db: Any, users: Any, monkeypatch: Any) -> None:
    async def counting(source: Any, index: Any, entries: Any) -> Any:
        visited.extend(entries)
        return await find_removable(source, index, entries)

    visited, find_removable = list[Any](), cleanup.find_removable
    monkeypatch.setattr(cleanup, "find_removable", counting)
    monkeypatch.setattr(cleanup, "WRITES_PER_STEP", 1)
    monkeypatch.setattr(cleanup, "STEP_BYTES", 10)
    for number in range(20):
        await users.put(str(number), User(f"{number}@x"), ttl=1_000)
        await entry_count(db, users)

    assert 0 < len(visited) <= 40


@dataclass
class Shouting(User):
    def __post_init__(self) -> None:
        self.city = self.city.upper()


@one_group
async def test_a_class_that_reads_differently_detects_the_mutant(db: Any, users: Any, monkeypatch: Any) -> None:
    async def is_found_after_a_lookup() -> bool:
        await db.collection("users/", Shouting, indexes=[BY_EMAIL, BY_CITY]).count(city=aegis.Interval())
        await entry_count(db, users)
        return await found(users, city="York") == ["ada"]

    await users.put("ada", User("ada@x"))
    assert await is_found_after_a_lookup()

    monkeypatch.setattr(*STALE["a cleanup removes the only entry of a record"])
    assert not await is_found_after_a_lookup()


# --- entries of earlier releases ---


@one_group
@pytest.mark.parametrize("write", ["put", "touch", "bypass"])
async def test_an_expiring_entry_becomes_permanent_with_its_record(db: Any, users: Any, old: Any, write: str) -> None:
    key, user = users.key("ada"), User("ada@x")
    entries = [index.entry_of(key, user)[0] for index in users._indexes.declared]
    stores = [
        Store(key, msgspec.json.encode(user), 0, 100_000),
        *[Store(each, b"xada", 0, 101_000) for each in entries],
    ]
    assert await db._write(Batch((*stores, maintained(users._indexes, key))), None, None)
    assert await found(users, email="ada@x") == ["ada"]

    await (users.touch("ada", None) if write == "touch" else (users if write == "put" else old).put("ada", user))
    await users.build_indexes()

    assert [await db.ttl(each) for each in entries] == [float("inf")] * 2
