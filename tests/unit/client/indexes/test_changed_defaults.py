"""Lookups after the default of an indexed field has changed: they are right, or raise IndexNotReady."""

import asyncio
from contextvars import Context
from dataclasses import make_dataclass, replace
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import attrs
import msgspec
import pydantic
import pytest

import aegis_replication as aegis
from aegis_replication import Index, Interval
from aegis_replication._client.closing import finish_sweeps
from aegis_replication._client.collections.indexes import cleanup, defaults, statuses
from aegis_replication._client.collections.indexes.defaults import DefaultsCheck
from aegis_replication._client.collections.indexes.uses import IndexUse
from aegis_replication._keys.indexes import marks as index_marks
from aegis_replication.state_machine.index_commands import SEALED, state_of
from tests.support.indexed_users import _db, found, one_group  # noqa: F401

pytestmark = pytest.mark.long

BY_PLAN = Index("plan")
SWEEP = cleanup._sweep


def users_with(db: Any, default: object, index: Index = BY_PLAN) -> Any:
    kind = make_dataclass("User", [("age", int, 0), ("plan", str | None, default)])
    return db.collection("users/", kind, indexes=[index])


async def built(db: Any, value: str = "{}", index: Index = BY_PLAN, *, is_recorded: bool = True) -> Any:
    """Return a collection with the default "free", and one record. Earlier releases have recorded no defaults."""
    await db.put("users/old", value)
    await (users := users_with(db, "free", index)).build_indexes()
    if not is_recorded:
        stored = users._indexes.declared[0]
        await db.delete(stored.defaults_key)
        stored.known.defaults.clear()
    return users


def refused() -> Any:
    return pytest.raises(aegis.IndexNotReady, match=r"key 'old' under a former default.*check_indexes\(repair=True\)")


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The first keys of the pages that checks have read."""
    starts, scan = list[bytes](), DefaultsCheck._scan
    monkeypatch.setattr(DefaultsCheck, "_scan", lambda *given: starts.append(given[2]) or scan(*given))
    return starts


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize("index", [BY_PLAN, Index("plan", unique=True), Index("plan", "age")], ids=repr)
async def test_lookup_of_a_changed_default_is_refused_until_a_repair(db, index, is_recorded, scans) -> None:
    await built(db, index=index, is_recorded=is_recorded)
    users = users_with(db, "paid", index)

    for plan in "paid", Interval("o", "q"), Interval():
        with refused():
            await users.find(plan=plan)
    with refused():
        await db.transact(lambda tx: users.within(tx).count(plan="paid"))
    async with db.snapshot() as view:
        with refused():
            await users.within(view).find_one(plan="paid")
    assert len(scans) == 1

    await users.check_indexes(repair=True)
    assert await found(users, plan="paid") == ["old"]


async def test_lookup_of_another_value_needs_no_check(db, scans) -> None:
    await built(db)

    assert await found(users_with(db, "paid"), plan="free") == scans == []


async def test_former_default_is_refused_after_a_repair(db) -> None:
    former = await built(db)
    assert await found(former, plan="free") == ["old"]

    await users_with(db, "paid").check_indexes(repair=True)

    with refused():
        await former.find(plan="free")


async def test_snapshot_from_before_a_repair_is_refused(db) -> None:
    await built(db)
    users = users_with(db, "paid")

    async with db.snapshot() as view:
        await users.check_indexes(repair=True)
        with refused():
            await users.within(view).find(plan="paid")


async def test_unique_default_that_an_unlisted_record_has_is_not_given_away(db) -> None:
    await built(db, index=(index := Index("plan", unique=True)))
    users = users_with(db, "paid", index)
    record = await users.get("old")

    with refused():
        await users.put("new", record)

    await users.check_indexes(repair=True)
    with pytest.raises(aegis.UniqueViolation):
        await users.put("new", record)


async def test_two_defaults_are_checked_once_if_no_record_lacks_the_field(db, scans) -> None:
    former, users = await built(db, '{"plan": "paid"}'), users_with(db, "paid")

    for _ in range(3):
        assert await asyncio.gather(*[users.count(plan="paid") for _ in range(5)]) == [1] * 5
        assert await former.count(plan="free") == 0
        await db.put("users/other", '{"plan": "gold"}')
        await former.build_indexes()
        await users.build_indexes()

    assert len(scans) == 1


async def test_record_that_the_former_class_indexes_later_is_noticed(db) -> None:
    former, users = await built(db, '{"plan": "paid"}'), users_with(db, "paid")
    await users.build_indexes()

    await db.put("users/old", "{}")
    await former.build_indexes()
    await finish_sweeps(db._exchange)  # until then, the old entry still gives the right answer

    with refused():
        await users.find(plan="paid")


async def with_both_entries(db: Any, monkeypatch: pytest.MonkeyPatch, index: Index = BY_PLAN) -> tuple[Any, Any]:
    """Return collections with the defaults "free" and "paid". The second has passed its check on a leftover entry."""
    former, users = await built(db, '{"plan": "paid"}', index), users_with(db, "paid", index)
    monkeypatch.setattr(cleanup, "_sweep", AsyncMock())
    monkeypatch.setattr(index_marks, "UNSEALED_MS", 0)
    await db.put("users/old", "{}")
    await former.build_indexes()
    await users.build_indexes()
    assert await found(users, plan="paid") == ["old"]
    return former, users


async def sweep(db: Any, former: Any) -> None:
    await SWEEP(former._indexes.client, former._indexes.declared[0], 1)


async def check(db: Any, former: Any) -> None:
    await former.check_indexes(repair=True)


async def take_by_write(db: Any, former: Any) -> None:
    await former.put("new", replace(await former.get("old"), plan="paid"))
    await former.build_indexes()


async def take_by_repair(db: Any, former: Any) -> None:
    await db.put("users/new", '{"plan": "paid"}')
    await former.build_indexes()


@pytest.mark.parametrize(
    ("remove", "unique"), [(sweep, False), (check, False), (take_by_write, True), (take_by_repair, True)]
)
async def test_loss_of_an_entry_that_a_check_has_counted_is_noticed(db, monkeypatch, remove, unique) -> None:
    former, users = await with_both_entries(db, monkeypatch, Index("plan", unique=unique))

    await remove(db, former)

    with refused():
        await users.find(plan="paid")
    assert await found(former, plan="free") == ["old"]


@pytest.mark.parametrize("is_sealed", [True, False])
async def test_transaction_notices_the_loss_of_an_entry_after_its_check(db, monkeypatch, is_sealed) -> None:
    former, users = await with_both_entries(db, monkeypatch)
    if not is_sealed:
        monkeypatch.setattr(statuses, "repair_in_background", lambda *_: None)
        await db.put("users/other", '{"plan": "gold"}')
    require = IndexUse.require_defaults

    async def require_and_sweep(*given: Any) -> None:
        await require(*given)
        await asyncio.create_task(sweep(db, former), context=Context())

    monkeypatch.setattr(IndexUse, "require_defaults", require_and_sweep)
    with refused():
        await db.transact(lambda tx: users.within(tx).count(plan="paid"))


async def test_cleanup_that_withdraws_defaults_leaves_the_index_sealed(db, monkeypatch, scans) -> None:
    former, _ = await with_both_entries(db, monkeypatch)
    scans.clear()

    await sweep(db, former)

    assert {state_of(each.value) for each in await db.get_many(former._indexes.declared[0].status_keys)} == {SEALED}
    assert (await found(former, plan="free"), scans) == (["old"], [])


@one_group
@pytest.mark.parametrize(("record", "is_withdrawn"), [({}, True), ({"plan": "gold"}, False)])
async def test_cleanup_with_a_codec_withdraws_only_if_the_record_has_the_default(db, record, is_withdrawn) -> None:
    kind = make_dataclass("User", [("plan", str, "free")])
    codec = SimpleNamespace(encode=msgspec.msgpack.encode, decode=partial(msgspec.msgpack.decode, type=kind))
    await (users := db.collection("users/", kind, codec=codec, indexes=[BY_PLAN])).build_indexes()
    await users.put("old", kind("paid"))
    await db.put("users/old", codec.encode(record))
    with patch.object(cleanup, "_sweep", AsyncMock()):
        await users.build_indexes()
        await finish_sweeps(db._exchange)
    before = await db.get(key := users._indexes.declared[0].status_keys[0])

    await sweep(db, users)

    assert ((await db.get(key)).version != before.version) == is_withdrawn
    assert (await users.check_indexes()).stale == 0


@one_group
async def test_cleanup_without_room_removes_the_entries_that_no_class_needs(db, monkeypatch) -> None:
    former, users = await with_both_entries(db, monkeypatch)
    await former.put("gone", replace(await former.get("old"), plan="gold"))
    await db.delete("users/gone")
    monkeypatch.setattr(cleanup, "make_others_check", AsyncMock(side_effect=aegis.DiskFull("no room")))

    assert (await former.check_indexes()).stale == 2
    with pytest.raises(aegis.DiskFull):
        await former.check_indexes(repair=True)

    assert (await former.check_indexes()).stale == 1
    assert await found(users, plan="paid") == ["old"]


@one_group
async def test_cleanup_by_an_unrecorded_class_leaves_no_claim(db, monkeypatch) -> None:
    former, users = await with_both_entries(db, monkeypatch)
    index = users._indexes.declared[0]
    await db.put(index.defaults_key, index.defaults)

    await sweep(db, former)

    assert (await db.get(index.defaults_key)).value == b""


async def test_reader_of_an_unrecorded_index_finds_marked_records_after_one_check(tmp_path, scans) -> None:
    async with aegis.open(tmp_path / "data") as db:
        await built(db, is_recorded=False)
        await db.put("users/marked", "{}")
        await db.add_user("root", "admin")
        token = await db.add_user("reader", "read")

    async with aegis.open(tmp_path / "data", token=token) as db:
        for _ in range(3):
            assert await found(users_with(db, "free"), plan="free") == ["marked", "old"]
        await users_with(db, "free").build_indexes()

    assert len(scans) == 1


async def test_check_of_a_blocking_lookup_is_recorded_for_later_clients(tmp_path, scans) -> None:
    async with aegis.open(tmp_path / "data") as db:
        await built(db, is_recorded=False)

    def count(default: str) -> int:
        with aegis.sync.open(tmp_path / "data") as db:
            return int(users_with(db, default).count(plan=default))

    assert [await asyncio.to_thread(count, "free") for _ in range(2)] == [1, 1]
    assert len(scans) == 1
    with refused():
        await asyncio.to_thread(count, "paid")


@one_group
async def test_check_outlasts_the_timeout_of_a_lookup(db, scans, monkeypatch) -> None:
    users, may_go_on, scan = await built(db, is_recorded=False), asyncio.Event(), DefaultsCheck._scan

    async def scan_later(*given: Any) -> Any:
        await may_go_on.wait()
        return await scan(*given)

    monkeypatch.setattr(DefaultsCheck, "_scan", scan_later)
    with pytest.raises(aegis.IndexNotReady, match="still being checked"):
        await users.find(plan="free", timeout=0.5)
    may_go_on.set()

    assert (await found(users, plan="free"), len(scans)) == (["old"], 1)


@one_group
async def test_check_reads_every_page(db, monkeypatch) -> None:
    monkeypatch.setattr(defaults, "STEP_RECORDS", 2)
    for key in "abcde":
        await db.put(f"users/{key}", '{"plan": "gold"}')
    await built(db)

    with refused():
        await users_with(db, "paid").find(plan="paid")


@one_group
async def test_default_that_the_class_converts_is_checked_for_any_value(db) -> None:
    @attrs.define
    class Converted:
        plan: str = attrs.field(default="PAID", converter=str.lower)

    class Validated(pydantic.BaseModel, validate_default=True, str_to_lower=True):
        plan: str = "PAID"

    hook = {"__post_init__": lambda self: setattr(self, "plan", self.plan.lower())}
    await built(db)

    for kind in Converted, Validated, make_dataclass("User", [("plan", str, "PAID")], namespace=hook):
        with refused():
            await db.collection("users/", kind, indexes=[BY_PLAN]).find(plan="paid")


@one_group
async def test_only_the_latest_defaults_stay_recorded(db) -> None:
    key = (await built(db, '{"plan": "gold"}'))._indexes.declared[0].defaults_key

    for number in range(defaults.RECORDED_MAX + 1):
        await users_with(db, str(number)).build_indexes()

    assert len((await db.get(key)).value.split()) == defaults.RECORDED_MAX


@one_group
@pytest.mark.parametrize("turns", range(3))
async def test_refusal_reaches_its_call_although_another_check_has_begun(db, turns, monkeypatch) -> None:
    await built(db)
    users, run, loop = users_with(db, "paid"), DefaultsCheck._run_for_calls, asyncio.get_running_loop()
    others: list[asyncio.Task[None]] = []

    async def run_again(check: DefaultsCheck) -> None:
        for _ in range(turns):
            await asyncio.sleep(0)
        await run(check)

    async def run_twice(check: DefaultsCheck) -> None:
        await run(check)
        others.append(loop.create_task(run_again(check)))

    monkeypatch.setattr(DefaultsCheck, "_run_for_calls", run_twice)
    with refused():
        await db.transact(lambda tx: users.within(tx).count(plan="paid"))
    await asyncio.gather(*others)


@one_group
async def test_closing_the_client_ends_a_lookup_that_waits_for_a_check(db, monkeypatch) -> None:
    users, is_scanning = await built(db, is_recorded=False), asyncio.Event()

    async def scan_for_ever(*_: Any) -> None:
        is_scanning.set()
        await asyncio.Future()

    monkeypatch.setattr(DefaultsCheck, "_scan", scan_for_ever)
    lookup = asyncio.create_task(users.find(plan="free"))
    await is_scanning.wait()
    await db.close()

    with pytest.raises(aegis.AegisError, match="closed"):
        await lookup


@one_group
async def test_any_error_of_a_check_reaches_the_lookup(db, monkeypatch) -> None:
    users = await built(db, is_recorded=False)

    with monkeypatch.context() as patch:
        patch.setattr(DefaultsCheck, "_scan", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await users.find(plan="free")

    assert await found(users, plan="free") == ["old"]


@one_group
async def test_call_does_not_trust_a_running_check_from_before_a_repair(db, monkeypatch) -> None:
    former, users = await built(db, '{"plan": "paid"}'), users_with(db, "paid")
    scan, share, has_scanned, calls = DefaultsCheck._scan, defaults.run_shared, asyncio.Event(), asyncio.Queue[None]()

    async def scan_and_wait(*given: Any) -> Any:
        result = await scan(*given)
        if not has_scanned.is_set():
            has_scanned.set()
            for _ in range(2):
                await calls.get()
        return result

    monkeypatch.setattr(DefaultsCheck, "_scan", scan_and_wait)
    monkeypatch.setattr(defaults, "run_shared", lambda *given: calls.put_nowait(None) or share(*given))
    first = asyncio.create_task(users.count(plan="paid"))
    await has_scanned.wait()
    await db.put("users/old", "{}")
    await former.build_indexes()
    await finish_sweeps(db._exchange)

    with refused():
        await db.transact(lambda tx: users.within(tx).count(plan="paid"))
    await asyncio.gather(first, return_exceptions=True)
