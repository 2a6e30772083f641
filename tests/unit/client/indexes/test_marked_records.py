"""Tests of the protocol for marked records: lookups, transactions and unique writes beside bypassing writers."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from enum import Enum
from itertools import count
from typing import Any, Literal

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import Index, Interval
from aegis_replication._client.collections.indexes import maintenance, marked
from aegis_replication._client.collections.indexes.marked import MarkedRecords
from aegis_replication._client.collections.indexes.registry import Registry
from aegis_replication._keys.indexes import marks as index_marks
from aegis_replication.state_machine.index_commands import MARKED, SEALED, has_seal, state_of
from tests.support import variants
from tests.support.indexed_users import BY_CITY, BY_EMAIL, User, _db, _old, _users, found, one_group  # noqa: F401

ADA = '{"email": "a@x"}'
INVALID = '{"email": "a@x", "city": null}'


@dataclass
class NewUser:
    email: str | None
    city: str | None


@pytest.fixture(autouse=True)
def _seals_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_marks, "UNSEALED_MS", 0)


@pytest.fixture
def no_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "clean_in_background", lambda *_: None)


def elsewhere(call: Any) -> Any:
    """Run `call` outside the function of a `transact`, as another program would."""
    return asyncio.create_task(call, context=Context())


def after_each(monkeypatch: Any, owner: type, name: str, action: Callable[[], Any], times: float) -> None:
    """Await `action` after each of the next `times` calls of a method, unless `action` itself makes the call."""

    async def followed(*arguments: Any, **options: Any) -> Any:
        result = await method(*arguments, **options)
        if not is_busy and next(calls) < times:
            is_busy.append(True)
            await elsewhere(action())
            is_busy.clear()
        return result

    method, calls, is_busy = getattr(owner, name), count(), []
    monkeypatch.setattr(owner, name, followed)


class Mover:
    """Passes the address a@x from one record to the next, atomically and past the index."""

    def __init__(self, db: Any) -> None:
        self._db, self._number = db, 0

    async def __call__(self) -> None:
        self._number += 1
        await self._db.batch().delete(f"users/ada{self._number - 1}").put(f"users/ada{self._number}", ADA).commit()


async def status_of(db: Any, users: Any) -> bytes:
    return (await db.get(users._indexes.declared[0].status_keys[0])).value


# --- a unique value that moves ---


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
@pytest.mark.parametrize("moves", [1, 2, 3])
async def test_write_cannot_take_a_unique_value_that_moves(db: Any, users: Any, monkeypatch: Any, moves: int) -> None:
    await (move := Mover(db))()
    after_each(monkeypatch, Registry, "read", move, moves)

    with pytest.raises(aegis.UniqueViolation):
        await users.put("eve", User("a@x"))

    assert await users.get("eve") is None


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
@pytest.mark.parametrize("moves", [1, 2, 3, 2 * (marked.RENEWALS_MAX + 1)])
async def test_lookup_finds_one_owner_of_a_value_that_moves(db: Any, users: Any, monkeypatch: Any, moves: int) -> None:
    await (move := Mover(db))()
    after_each(monkeypatch, Registry, "read", move, moves)

    assert await users.count(email="a@x") == 1


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
@pytest.mark.parametrize("is_marked_first", [False, True])
async def test_lookup_finds_one_owner_of_a_value_that_passes_between_marks_and_entries(
    db: Any, users: Any, old: Any, monkeypatch: Any, is_marked_first: bool
) -> None:
    async def pass_on(tx: Any) -> None:
        await users.within(tx).delete("ada")
        await (users if is_marked_first else old).within(tx).put("bob", User("a@x"))

    await old.put("other", User("o@x"))
    await (old if is_marked_first else users).put("ada", User("a@x"))
    after_each(monkeypatch, type(users._finder._lookups), "_collect_live", lambda: db.transact(pass_on), 1)

    assert await found(users, email="a@x") == ["bob"]


# --- transactions ---


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
@pytest.mark.parametrize("reverse", [False, True])
async def test_bypassing_insert_conflicts_only_within_the_page(db: Any, users: Any, old: Any, reverse: bool) -> None:
    async def first_beside(key: str) -> None:
        async with db.transaction() as tx:
            assert (await users.within(tx).find_one(city="York", reverse=reverse)).key == "mn"[reverse]
            await tx.put("done", "")
            await old.put(key, User(None))

    for key in "mn":
        await users.put(key, User(None))
    beyond, within = "az" if reverse else "za"

    await first_beside(beyond)
    with pytest.raises(aegis.Conflict):
        await first_beside(within)


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
async def test_conflict_with_a_marked_record_reserves_the_collection(db: Any, users: Any, old: Any) -> None:
    async def work(tx: Any) -> None:
        await users.within(tx).count(city="York")
        await tx.put("done", "")
        tickets.append(tx._attempt.ticket)
        if len(tickets) == 1:
            await elsewhere(old.put("ada", User(None)))

    tickets: list[Any] = []
    await db.transact(work)

    assert (b"users/", b"users0") in tickets[1].keys.scanned


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
async def test_blocks_take_unique_values_beside_a_writer_that_never_pauses(db: Any, users: Any, old: Any) -> None:
    async def bypass() -> None:
        for number in count():
            async with db.transaction() as tx:  # with shards, its commit meets the reservations of the others
                await tx.increment("total")
                await old.within(tx).put(f"old{number % 5}", User(f"{number}@old"))

    async def insert(name: str) -> None:
        async with db.transaction() as tx:
            await users.within(tx).put(name, User(name))

    await old.put("old0", User(None))
    writer = asyncio.create_task(bypass())
    try:
        await asyncio.gather(*map(insert, "abc"))
        assert not writer.done()
    finally:
        writer.cancel()

    assert await found(users, email=Interval("a")) == [*"abc"]


async def lookup_then_write(users: Any) -> None:
    assert await found(users, email="a@x") == await found(users, city="York") == ["ada"]
    await users.put("ada", User("a@x", "Hull"))


async def write_then_lookup(users: Any) -> None:
    await users.put("ada", User("b@x"))
    assert await found(users, city="York") == ["ada"]


@pytest.mark.long
@pytest.mark.parametrize("work", [lookup_then_write, write_then_lookup])
@pytest.mark.parametrize("is_repairing", [False, True])
async def test_clients_own_repair_does_not_abort_a_block(db: Any, users: Any, work: Any, is_repairing: bool) -> None:
    await db.put("users/ada", ADA)
    if is_repairing:
        await users.find(city="Leeds")

    async with db.transaction() as tx:
        await work(users.within(tx))
        for index in users._indexes.declared:
            await maintenance.wait_for_repair(users._indexes, index, asyncio.get_running_loop().time() + 60)

    assert tx.state.value == "committed"


# --- records that can't be indexed ---


@pytest.mark.long
async def test_invalid_record_costs_only_the_first_lookup(db: Any, users: Any, monkeypatch: Any) -> None:
    await users.put("bob", User("b@x"))
    await db.put("users/ada", INVALID)
    await users.build_indexes()
    assert await found(users, email="b@x") == ["bob"]
    monkeypatch.setattr(MarkedRecords, "read_marks", None)

    assert await found(users, email="b@x") + await found(users, email=Interval()) == ["bob", "bob"]
    assert await users.put("eve", User("e@x"))
    assert await db.transact(lambda tx: found(users.within(tx), email="e@x")) == ["eve"]


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
async def test_seal_with_marks_hides_no_record_from_a_class_that_reads_it(db: Any, users: Any) -> None:
    await db.put("users/ada", INVALID)
    await users.build_indexes()
    newer = db.collection("users/", NewUser, indexes=[BY_EMAIL])
    assert has_seal(status := await status_of(db, users))
    assert state_of(status) == MARKED, "earlier releases must go on reading the marks"

    assert await found(newer, email="b@x") + await found(newer, email="a@x") == ["ada"]
    with pytest.raises(aegis.UniqueViolation):
        await newer.put("eve", NewUser("a@x", None))


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
async def test_bypassing_write_ends_a_seal_with_marks(db: Any, users: Any) -> None:
    await db.put("users/ada", INVALID)
    await users.build_indexes()
    assert await found(users, email="a@x") == []

    await db.put("users/ada", ADA)

    with pytest.raises(aegis.UniqueViolation):
        await users.put("eve", User("a@x"))
    assert await found(users, email="a@x") == ["ada"]
    await users.build_indexes()
    assert state_of(await status_of(db, users)) == SEALED


@pytest.mark.long
@pytest.mark.usefixtures("no_repairs")
async def test_snapshot_finds_a_sealed_duplicate_that_was_deleted_since(db: Any, users: Any, old: Any) -> None:
    await users.put("ada", User("a@x"))
    await old.put("bob", User("a@x"))
    await users.build_indexes()

    async with db.snapshot() as view:
        await users.delete("bob")

        assert await found(users, email="a@x") == ["ada"]
        assert await found(users.within(view), email="a@x") == ["ada", "bob"]


@one_group
@pytest.mark.usefixtures("no_repairs")
async def test_seal_changes_when_a_scan_marks_another_record(db: Any, users: Any) -> None:
    newer = db.collection("users/", NewUser, indexes=[BY_EMAIL, BY_CITY])
    await db.put("users/zoe", '{"email": 7}')
    await newer.put("ada", NewUser("a@x", None))
    await users.build_indexes()
    before = await status_of(db, users)

    await users.check_indexes(repair=True)

    assert has_seal(after := await status_of(db, users))
    assert after != before


def with_unknown_value() -> list[Any]:
    return [Literal["free"], Literal["free", "pro"], "pro"]


def with_fallback() -> list[Any]:
    before, after = Enum("Plan", {"FREE": "free"}), Enum("Plan", {"FREE": "free", "PRO": "pro"})
    before._missing_ = classmethod(lambda cls, value: cls.FREE)
    return [before, after, after.PRO]


@variants.quick("with_unknown_value-one group")
@one_group
@pytest.mark.usefixtures("no_repairs")
@pytest.mark.parametrize("releases", [with_unknown_value, with_fallback])
async def test_touch_by_a_class_that_misreads_a_record_keeps_it_findable(db: Any, releases: Any) -> None:
    *plans, pro = releases()
    kinds = [msgspec.defstruct("User", [("plan", plan)]) for plan in plans]
    earlier, later = (db.collection("users/", kind, indexes=[Index("plan")]) for kind in kinds)
    await later.build_indexes()

    async with db.lease(ttl=60) as lease:
        await later.put("ada", kinds[1](pro), lease=lease)
        assert await earlier.touch("ada", None)
        await later.build_indexes()
        await later.put("ada", kinds[1](pro), lease=lease)
        assert await earlier.touch("ada", None)  # the first touch may have left an entry

    assert await found(later, plan=pro) == ["ada"]
