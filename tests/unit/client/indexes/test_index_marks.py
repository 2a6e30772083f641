"""Built indexes cover the records of writers that bypass them."""

import asyncio
import logging
from contextvars import Context
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import SimpleNamespace
from typing import Any, Literal
from unittest.mock import patch

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication import Index, Interval, sync
from aegis_replication._client.collections.indexes import cleanup, maintenance, marked, statuses
from aegis_replication._client.collections.indexes.builds import Build
from aegis_replication._client.collections.indexes.registry import Registry
from aegis_replication._client.collections.indexes.repairs import Repair
from aegis_replication._client.collections.indexes.uses import IndexUse
from aegis_replication._keys.indexes import marks as index_marks
from aegis_replication.state_machine.index_commands import MARKED, SEALED, state_of
from aegis_replication.state_machine.store import Cut
from tests.support import variants
from tests.support.indexed_users import BY_CITY, BY_EMAIL, User, _db, _old, _users, found, one_group  # noqa: F401
from tests.support.unregistered_indexes import without_registration


@pytest.fixture(autouse=True)
def repairs(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Collect the background repairs instead of starting them, so that each test decides when they run."""
    started: list[Any] = []
    monkeypatch.setattr(maintenance, "clean_in_background", lambda indexes, index, repair: started.append(repair))
    monkeypatch.setattr(maintenance, "REPAIR_PAUSE_SECONDS", 0)
    monkeypatch.setattr(index_marks, "UNSEALED_MS", 0)
    return started


async def states(db: aegis.Client, users: Any) -> set[bytes]:
    keys = [key for index in users._indexes.declared for key in index.status_keys]
    return {state_of(each and each.value) for each in await db.get_many(keys)}


async def marks(db: aegis.Client, name: str = "unique email:str") -> Any:
    return await Registry(db._dispatcher, b"users/", name.encode()).read()


async def in_transaction(db: aegis.Client, value: str) -> None:
    async with db.transaction() as tx:
        for key in ("a", "b", "c", "users/ada"):
            await tx.put(key, value)


async def in_bulk(db: aegis.Client, value: str) -> None:
    batch = db.batch().put("users/ada", value)
    for number in range(200):
        batch.put(f"other/{number}", "")
    await batch.commit()


async def with_history(db: aegis.Client, value: str) -> None:
    async with db.snapshot():
        await db.put("users/ada", value)


BYPASSES = {
    "put": lambda db, value: db.put("users/ada", value),
    "ttl": lambda db, value: db.put("users/ada", value, ttl=1_000),
    "cas": lambda db, value: db.cas("users/ada", value, expect_version=0),
    "transaction": in_transaction,
    "bulk": in_bulk,
    "history": with_history,
}


@pytest.mark.promise("A lookup also finds records")
@pytest.mark.parametrize("bypass", BYPASSES.values(), ids=BYPASSES)
async def test_a_bypassing_write_is_found_and_keeps_its_unique_value(db: Any, users: Any, bypass: Any) -> None:
    await users.put("bob", User("b@x"))
    assert await found(users, city="York") + await found(users, email="a@x") == ["bob"]

    await bypass(db, '{"email": "a@x"}')

    with pytest.raises(aegis.UniqueViolation) as raised:
        await users.put("eve", User("a@x"))
    assert raised.value.other_key == "ada"
    assert await found(users, city="York") + await found(users, email="a@x") == ["ada", "bob", "ada"]
    assert await users.count(city="York") == 2


@pytest.mark.long
async def test_writes_through_the_collection_leave_the_index_sealed(db: Any, users: Any) -> None:
    await users.put("ada", User("a@x"))
    await users.put("ada", User("b@x", "Hull"))
    await users.touch("ada", 1_000)
    await db.transact(lambda tx: users.within(tx).put("bob", User("a@x")))
    await db.delete("users/bob")
    await db.put("users", "outside")

    assert await states(db, users) == {SEALED}


@pytest.mark.long
async def test_a_release_marks_only_the_indexes_that_it_lacks(db: Any, users: Any) -> None:
    await db.collection("users/", User, indexes=[BY_EMAIL]).put("ada", User("a@x"))

    assert ((await marks(db)).keys, (await marks(db, "city:str")).keys) == ([], [b"users/ada"])


@pytest.mark.long
async def test_a_lookup_starts_a_repair_that_seals_the_index_again(db: Any, users: Any, old: Any, repairs: Any) -> None:
    await old.put("ada", User("a@x"))
    assert await states(db, users) == {MARKED}

    await asyncio.gather(users.find(email=""), users.find(city=""))
    for repair in repairs:
        await repair()

    assert await states(db, users) == {SEALED}
    assert await users.check_indexes() == aegis.IndexReport()


@pytest.mark.long
@pytest.mark.parametrize("reverse", [False, True])
async def test_pages_hold_marked_records_and_duplicates_in_order(users: Any, old: Any, reverse: bool) -> None:
    for key, email in {"a": "1", "c": "2", "e": "4"}.items():
        await users.put(key, User(email))
    for key, email in {"b": "2", "d": "3", "e": "0", "f": "2", "g": "3"}.items():
        await old.put(key, User(email))

    for query, expected in [(Interval(), "eacbfdg"), ("2", "cbf"), (Interval("1", "3"), "acbf")]:
        for size in (1, 2, 10):
            keys = [each.key async for each in users.scan(email=query, page_size=size, reverse=reverse)]
            assert "".join(keys) == expected[:: -1 if reverse else 1]
        assert await users.count(email=query) == len(expected)


@pytest.mark.long
@pytest.mark.parametrize("deleted", ["ada", "bob"])
async def test_either_duplicate_may_be_deleted(db: Any, users: Any, old: Any, deleted: str, caplog: Any) -> None:
    await users.put("ada", User("a@x"))
    await old.put("bob", User("a@x"))
    with caplog.at_level(logging.WARNING, "aegis.client"):
        await users.build_indexes()
        await users.build_indexes()
    assert caplog.text.count("check_indexes() lists them") == 1
    await users.put("ada", User("a@x", "Hull"))

    await users.delete(deleted)

    assert await found(users, email="a@x") == sorted({"ada", "bob"} - {deleted})
    with pytest.raises(aegis.UniqueViolation):
        await users.put("eve", User("a@x"))
    await users.build_indexes()
    assert await states(db, users) == {SEALED}


@pytest.mark.long
@pytest.mark.parametrize("writes_per_commit", [0, 1])
async def test_transact_with_a_lookup_commits_beside_bypassing_writes(
    db: Any, users: Any, old: Any, writes_per_commit: int, monkeypatch: Any
) -> None:
    async def work(tx: Any) -> None:
        attempts.append(await found(users.within(tx), email="a@x"))
        await tx.put("done", "")
        if len(attempts) == 1:
            await db.put(old.key("bob"), '{"email": "b@x"}')

    async def renew_then_write(use: Any) -> Any:
        status = await renew(use)
        for _ in range(writes_per_commit if len(attempts) == 1 else 0):
            use._attempt.release()  # as if the reservation had lapsed
            await old.put("bob", User("b@x"))
        return status

    attempts, renew = [], IndexUse.renew
    monkeypatch.setattr(IndexUse, "renew", renew_then_write)

    await db.transact(work)

    assert attempts == [[]] * (1 + writes_per_commit)


@pytest.mark.long
async def test_a_transaction_sees_its_writes_through_another_declaration(db: Any, users: Any) -> None:
    async with db.transaction() as tx:
        await db.collection("users/", User, indexes=[BY_CITY]).within(tx).put("ada", User("a@x"))

        assert await found(users.within(tx), email="a@x") == ["ada"]
        with pytest.raises(aegis.UniqueViolation):
            await users.within(tx).put("eve", User("a@x"))


@variants.quick("options0-one group")
@one_group
@pytest.mark.parametrize("options", [{"omit_defaults": True}, {"rename": {"city": "town"}}, {"array_like": True}])
async def test_an_unreadable_record_stays_marked_without_the_name_of_its_field(db: Any, options: Any) -> None:
    first, second = (
        msgspec.defstruct("User", [("plan", plans), ("city", str, "York")], **options)
        for plans in (Literal["free"], Literal["free", "pro"])
    )
    await (users := db.collection("users/", first, indexes=[BY_CITY])).build_indexes()
    await db.collection("users/", second).put("ada", second("pro"))

    await users.build_indexes()

    assert await found(db.collection("users/", second, indexes=[BY_CITY]), city="York") == ["ada"]


@one_group
async def test_a_record_that_is_read_with_a_fallback_stays_marked(db: Any) -> None:
    plans = Enum("Plan", {"OTHER": "other"}), Enum("Plan", {"OTHER": "other", "PRO": "pro"})
    plans[0]._missing_ = classmethod(lambda cls, value: cls.OTHER)
    kinds = [msgspec.defstruct("User", [("plan", plan)]) for plan in plans]
    first, second = (db.collection("users/", kind, indexes=[Index("plan")]) for kind in kinds)
    await first.build_indexes()
    await db.put("users/ada", '{"plan": "pro"}')

    await first.build_indexes()

    assert await found(first, plan=plans[0].OTHER) == await found(second, plan=plans[1].PRO) == ["ada"]


@one_group
async def test_too_many_invalid_records_are_named_as_the_cause(db: Any, users: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(marked, "RECORDS_MAX", 2)
    for key in "abc":
        await db.put(f"users/{key}", '{"email": 1}')
    await users.build_indexes()

    with pytest.raises(aegis.IndexNotReady, match=r"invalid for this class. Correct those that check_indexes\(\)"):
        await users.find(email="a@x")


@one_group
async def test_a_record_that_only_a_newer_class_reads_stays_marked(db: Any, users: Any) -> None:
    @dataclass
    class NewUser:
        email: str | None
        city: str | None

    await db.put("users/ada", '{"email": "a@x", "city": null}')
    await db.put("users/ada/avatar", b"\x89PNG")
    await db.put("users/ada/session", '{"token": "t"}')

    await users.build_indexes()

    assert await found(users, email="a@x") == []
    assert await found(db.collection("users/", NewUser, indexes=[BY_EMAIL]), email="a@x") == ["ada"]
    assert (await marks(db)).keys == [b"users/ada"]


@one_group
async def test_data_at_a_key_of_another_type_does_not_stay_marked(db: Any) -> None:
    await (users := db.collection("users/", User, key=int, indexes=[BY_EMAIL])).build_indexes()
    await db.put("users/settings", '{"email": true}')

    await users.build_indexes()

    assert await states(db, users) == {SEALED}


@one_group
async def test_a_value_that_a_codec_cannot_read_stays_marked(db: Any) -> None:
    codec = SimpleNamespace(encode=msgspec.msgpack.encode, decode=partial(msgspec.msgpack.decode, type=User))
    await (users := db.collection("users/", User, codec=codec, indexes=[BY_EMAIL])).build_indexes()
    await db.put("users/ada", codec.encode({"email": "a@x", "city": None}))

    await users.build_indexes()

    assert (await marks(db)).keys == [b"users/ada"]


@variants.quick("True-one group")
@one_group
@pytest.mark.parametrize("has_stale_entry", [False, True])
async def test_a_check_finds_unindexed_duplicates_in_different_steps(
    users: Any, old: Any, monkeypatch: Any, has_stale_entry: bool
) -> None:
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 1)
    if has_stale_entry:
        await users.put("zoe", User("a@x"))
        await old.delete("zoe")
    for key in ("ada", "bob"):
        await old.put(key, User("a@x"))

    report = await users.check_indexes()

    assert [(each.key, each.other_key) for each in report.duplicates] == [("bob", "ada")]


@pytest.mark.long
@one_group
async def test_a_check_of_intact_indexes_needs_no_transaction(db: Any, users: Any) -> None:
    await users.put("ada", User("a@x"))

    with patch.object(db, "transact", wraps=db.transact) as transact:
        assert await users.check_indexes()

    transact.assert_not_called()


@pytest.mark.long
@one_group
async def test_a_build_reports_its_progress_through_the_marked_records(users: Any, old: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 2)
    steps: list[aegis.IndexProgress] = []
    for key in "abc":
        await old.put(key, User(f"{key}@x"))

    await users.build_indexes(progress=steps.append)

    assert [(each.done, each.total) for each in steps] == [(2, 3), (3, 3)] * 2


@pytest.mark.long
@one_group
async def test_a_build_repeats_a_step_while_the_shards_change(db: Any, monkeypatch: Any) -> None:
    async def clear_unless_changed(*arguments: Any) -> bool:
        return refusals.pop() if refusals else await clear(*arguments)

    clear, refusals = Registry.clear, [False] * 5
    monkeypatch.setattr(Registry, "clear", clear_unless_changed)
    await db.put("users/ada", '{"email": "a@x"}')

    await (users := db.collection("users/", User, indexes=[BY_EMAIL])).build_indexes()

    assert await states(db, users) == {SEALED}


@pytest.mark.promise("A lookup also finds records")
async def test_too_many_marks_raise_until_the_next_build(db: Any, users: Any, old: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(index_marks, "KEYS_MAX", 4)
    monkeypatch.setattr(marked, "RECORDS_MAX", 20)
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 7)
    for number in range(20):
        await old.put(f"{number:02}", User(str(number)))
    assert await users.count(city="York") == 20
    await old.put("20", User("20"))

    for call in (users.find(city="York"), users.put("new", User("n@x"))):
        with pytest.raises(aegis.IndexNotReady, match=r"may lack 21 records.*call build_indexes\(\)"):
            await call
    await users.build_indexes()

    assert await users.count(city="York") == 21
    assert await states(db, users) == {SEALED}


@one_group
async def test_a_build_scans_again_if_too_many_marks_follow_its_last_step(db: Any, old: Any, monkeypatch: Any) -> None:
    async def clear_and_bypass(*arguments: Any) -> bool:
        is_cleared = await clear(*arguments)
        while pending:
            await old.put(pending.pop(), User(None))
        return is_cleared

    clear, pending = Registry.clear, [*"bcdef"]
    await old.put("a", User(None))
    monkeypatch.setattr(index_marks, "KEYS_MAX", 2)
    monkeypatch.setattr(Registry, "clear", clear_and_bypass)

    await (users := db.collection("users/", User, indexes=[BY_CITY])).build_indexes()

    assert await found(users, city="York") == [*"abcdef"]


@pytest.mark.long
@one_group
async def test_a_repair_clears_too_many_marks(db: Any, users: Any, old: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(index_marks, "KEYS_MAX", 4)
    for number in range(7):
        await old.put(str(number), User(str(number)))

    assert (await users.check_indexes(repair=True)).missing == 14
    assert await states(db, users) == {SEALED}


@pytest.mark.long
async def test_a_lookup_finds_a_record_that_moves_and_is_repaired_meanwhile(
    db: Any, users: Any, old: Any, monkeypatch: Any
) -> None:
    async def move_first(*arguments: Any) -> Any:
        monkeypatch.setattr(lookups, "_collect_live", collect)
        await old.put("ada", User("2"))
        result = await collect(*arguments)
        await users.build_indexes()
        return result

    await users.put("ada", User("1"))
    await old.put("bob", User("9"))
    lookups = users._finder._lookups
    collect = lookups._collect_live
    monkeypatch.setattr(lookups, "_collect_live", move_first)

    assert await found(users, email=Interval("1", "3")) == ["ada"]


@pytest.mark.long
async def test_a_snapshot_finds_the_records_that_were_marked_at_its_time(db: Any, users: Any, old: Any) -> None:
    await old.put("ada", User("a@x"))

    async with db.snapshot(prefix="users/") as view:
        await users.build_indexes()
        await old.put("bob", User("b@x"))

        assert await found(users.within(view), city="York") == ["ada"]


@pytest.mark.long
@pytest.mark.parametrize("has_marks", [False, True])
async def test_a_bypassing_write_aborts_a_transaction_that_has_looked_up(
    db: Any, users: Any, old: Any, has_marks: bool
) -> None:
    if has_marks:
        await old.put("bob", User("b@x", "Hull"))
    tx = db.transaction()
    assert await found(users.within(tx), city="York") == []
    await tx.put("nobody", "in York")

    await old.put("ada", User("a@x"))

    with pytest.raises(aegis.Conflict):
        await tx.commit()


@pytest.mark.long
@pytest.mark.parametrize("has_marks", [False, True])
async def test_a_commit_fails_if_its_unique_value_was_taken_meanwhile(
    db: Any, users: Any, old: Any, has_marks: bool
) -> None:
    if has_marks:
        await old.put("bob", User("b@x"))
    tx = db.transaction()
    await users.within(tx).put("eve", User("a@x"))

    await old.put("ada", User("a@x"))

    with pytest.raises(aegis.Conflict):
        await tx.commit()


@pytest.mark.long
async def test_a_repair_does_not_abort_a_transaction_on_other_values(db: Any, users: Any, old: Any) -> None:
    await old.put("ada", User("a@x"))

    async with db.transaction() as tx:
        assert await found(users.within(tx), email="e@x") == []
        await users.within(tx).put("eve", User("e@x"))
        await users.build_indexes()

    assert await states(db, users) == {SEALED}


@pytest.mark.long
@pytest.mark.parametrize("has_marks", [False, True])
async def test_other_bypassing_writes_do_not_abort_a_write(db: Any, users: Any, old: Any, has_marks: bool) -> None:
    if has_marks:
        await old.put("bob", User("b@x"))

    async with db.transaction() as tx:
        await users.within(tx).put("eve", User("e@x"))
        await old.put("ada", User("a@x"))

    assert await found(users, email="e@x") == ["eve"]


@pytest.mark.long
async def test_a_transaction_sees_its_own_bypassing_writes(db: Any, users: Any, old: Any) -> None:
    async with db.transaction() as tx:
        await old.within(tx).put("ada", User("a@x"))
        await users.within(tx).put("bob", User("b@x"))
        await old.within(tx).put("bob", User("c@x"))

        assert await found(users.within(tx), email=Interval()) == ["ada", "bob"]
        with pytest.raises(aegis.UniqueViolation):
            await users.within(tx).put("eve", User("c@x"))

    assert await found(users, email="c@x") == ["bob"]


@pytest.mark.long
@one_group
async def test_the_upkeep_takes_nothing_from_the_size_of_a_transaction(db: Any) -> None:
    users = db.collection("users/", User, indexes=[BY_EMAIL])
    await users.build_indexes()

    async with db.transaction() as tx:
        await users.within(tx).get_many(map(str, range(2_500)))
        for number in range(2_499):
            await users.within(tx).put(str(number), User(str(number)))
        for key in "abc":
            await tx.put(key, "")

    assert await users.count() == 2_499


@pytest.mark.long
async def test_writes_between_a_failed_build_and_the_next_are_indexed(db: Any, old: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(maintenance, "STEP_RECORDS", 2)
    for key in "abcde":
        await old.put(key, User(key))
    await old.put("z", User("e"))
    users = db.collection("users/", User, indexes=[BY_EMAIL])
    with pytest.raises(aegis.UniqueViolation):
        await users.build_indexes()

    await old.put("a", User("new"))
    await old.delete("e")
    await users.build_indexes()

    assert await found(users, email=Interval()) == ["b", "c", "d", "z", "a"]


@pytest.mark.long
async def test_dropping_an_index_unregisters_it(db: Any, users: Any, old: Any) -> None:
    await db.collection("users/", User, indexes=[BY_CITY]).drop_undeclared_indexes()

    assert await marks(db) is None
    assert await marks(db, "city:str") is not None


@pytest.mark.long
async def test_a_late_repair_does_not_rebuild_a_dropped_index(db: Any, users: Any, old: Any, repairs: Any) -> None:
    await old.put("ada", User("a@x"))
    await users.find(email="a@x")
    await old.drop_undeclared_indexes()

    await repairs[0]()

    assert await db.count(prefix="__aegis__/index/") == 0


@pytest.mark.long
async def test_a_snapshot_serves_no_lookup_once_its_marks_are_dropped(db: Any, users: Any, old: Any) -> None:
    await old.put("ada", User("a@x"))

    async with db.snapshot() as view:
        await old.drop_undeclared_indexes()

        with pytest.raises(aegis.IndexNotReady):
            await users.within(view).find(email="a@x")


@pytest.mark.long
async def test_dropping_an_index_aborts_a_transaction_that_has_looked_up(db: Any, users: Any, old: Any) -> None:
    tx = db.transaction()
    assert await found(users.within(tx), city="York") == []
    await tx.put("nobody", "in York")

    await old.drop_undeclared_indexes()
    await old.put("ada", User("a@x"))

    with pytest.raises(aegis.Conflict, match="dropped since this transaction's lookup"):
        await tx.commit()


@pytest.mark.long
async def test_a_write_commits_in_a_block_if_its_marked_index_is_dropped(db: Any, users: Any, old: Any) -> None:
    await old.put("bob", User("b@x"))
    await users.within(tx := db.transaction()).put("ada", User("a@x"))

    await old.drop_undeclared_indexes()
    await tx.commit()

    assert await users.get("ada") == User("a@x")


@pytest.mark.long
async def test_a_build_starts_over_if_the_keys_of_the_index_were_deleted(db: Any, users: Any) -> None:
    await users.put("ada", User("a@x"))
    await db.delete_range(prefix="__aegis__/index/")  # as an earlier release drops an index

    await users.build_indexes()

    assert await found(users, email="a@x") == ["ada"]


@pytest.mark.long
@one_group
async def test_a_build_starts_over_if_its_index_is_dropped_at_the_end(db: Any, old: Any, monkeypatch: Any) -> None:
    async def drop_first(build: Build) -> bool:
        monkeypatch.setattr(Build, "_finish", finish)
        await old.drop_undeclared_indexes()
        return await finish(build)

    finish = Build._finish
    monkeypatch.setattr(Build, "_finish", drop_first)
    await old.put("ada", User("a@x"))

    await (users := db.collection("users/", User, indexes=[BY_EMAIL])).build_indexes()

    assert await found(users, email="a@x") == ["ada"]


@pytest.mark.long
@one_group
async def test_a_build_unseals_copied_status_keys_while_marks_remain(db: Any, users: Any, old: Any) -> None:
    await users.put("ada", User("a@x"))
    copied = [item async for item in db.scan()]
    await old.put("bob", User("a@x"))
    for item in copied:
        await db.put(item.key, item.value)

    await users.build_indexes()

    assert await found(users, email="a@x") == ["ada", "bob"]


@pytest.mark.long
@one_group
async def test_a_build_makes_no_second_pass_over_duplicates(db: Any, old: Any) -> None:
    for key in ("ada", "bob"):
        await old.put(key, User("a@x"))

    with (
        patch.object(Repair, "visit_marked", autospec=True, side_effect=Repair.visit_marked) as passes,
        pytest.raises(aegis.UniqueViolation),
    ):
        await db.collection("users/", User, indexes=[BY_EMAIL]).build_indexes()

    assert passes.call_count == 1


@pytest.mark.long
async def test_a_build_registers_an_index_whose_keys_were_copied(db: Any, users: Any) -> None:
    await users.put("ada", User("a@x"))
    async with aegis.open() as target:
        async for item in db.scan():
            await target.put(item.key, item.value)
        await target.put("users/bob", '{"email": "b@x"}')
        copied = target.collection("users/", User, indexes=[BY_EMAIL, BY_CITY])

        await copied.build_indexes()

        assert await found(copied, city="York") == ["ada", "bob"]
        assert await states(target, copied) == {SEALED}


@pytest.mark.long
@pytest.mark.parametrize("store", ["memory", "disk"])
async def test_an_index_of_entry_format_7_is_registered_after_the_upgrade(
    tmp_path: Any, store: str, monkeypatch: Any
) -> None:
    monkeypatch.setattr(maintenance, "clean_in_background", cleanup.clean_in_background)
    monkeypatch.setattr(statuses, "REGISTRATION_WAIT_SECONDS", 60)
    with without_registration():
        async with aegis.open(tmp_path, store=store) as db:
            users = db.collection("users/", User, indexes=[BY_EMAIL])
            await users.build_indexes()
            await users.put("ada", User("a@x"))
            await db.put("users/bob", '{"email": "b@x"}')
    async with aegis.open(tmp_path, store=store) as db:
        users = db.collection("users/", User, indexes=[BY_EMAIL])
        assert await found(users, email="b@x") == ["bob"]
        await db.put("users/eve", '{"email": "e@x"}')
    async with aegis.open(tmp_path, store=store) as db:
        assert await found(db.collection("users/", User, indexes=[BY_EMAIL]), email=Interval()) == ["ada", "bob", "eve"]


@pytest.fixture
async def unregistered(db: Any, monkeypatch: Any) -> Any:
    """A collection whose index an earlier release has built, and which lacks the entry of a@x."""
    monkeypatch.setattr(maintenance, "clean_in_background", cleanup.clean_in_background)
    monkeypatch.setattr(statuses, "REGISTRATION_WAIT_SECONDS", 60)
    with without_registration():
        await (users := db.collection("users/", User, indexes=[BY_EMAIL])).build_indexes()
    await db.put("users/ada", '{"email": "a@x"}')
    return users


@one_group
async def test_a_lookup_in_a_transaction_waits_for_the_registration(db: Any, unregistered: Any) -> None:
    assert await found(unregistered.within(db.transaction()), email="a@x") == ["ada"]


@one_group
async def test_a_plain_write_waits_for_the_registration(unregistered: Any) -> None:
    with pytest.raises(aegis.UniqueViolation):
        await unregistered.put("eve", User("a@x"))


@one_group
async def test_a_write_in_a_transaction_waits_for_the_registration(db: Any, unregistered: Any) -> None:
    with pytest.raises(aegis.UniqueViolation):
        await db.transact(lambda tx: unregistered.within(tx).put("eve", User("a@x")))


async def test_a_reader_that_cannot_register_an_index_logs_a_warning(
    tmp_path: Any, repairs: list[Any], monkeypatch: Any, caplog: Any
) -> None:
    monkeypatch.setattr(statuses, "REGISTRATION_WAIT_SECONDS", 0)
    async with aegis.open(tmp_path / "data") as db:
        with without_registration():
            await db.collection("users/", User, indexes=[BY_EMAIL]).build_indexes()
        await db.add_user("root", "admin")
        token = await db.add_user("reader", "read")
    caplog.clear()

    async with aegis.open(tmp_path / "data", token=token) as db:
        await db.collection("users/", User, indexes=[BY_EMAIL]).build_indexes()
        await found(db.collection("users/", User, indexes=[BY_EMAIL]), email="a@x")
        with pytest.raises(aegis.PermissionDenied):
            await repairs[0]()

    assert caplog.text.count("won't notice writers that bypass it") == 2


@pytest.mark.parametrize(
    ("at", "is_hashed", "expected"),
    [
        (b"v", False, [True, False]),
        (b"a", False, [False, True]),
        (b"users/m", False, [True, True]),
        (b"v", True, [True] * 2),
    ],
)
def test_a_split_leaves_a_marked_range_only_where_its_keys_can_be(at: bytes, is_hashed: bool, expected: Any) -> None:
    whole = index_marks.IndexMarks([index_marks.Registration(b"users/", b"email", span=(b"users/", b"users0"))], 1)

    sides = whole.split(Cut(at, is_hashed, lambda key: key >= at))

    assert [bool(side.get(b"users/", b"email").span) for side in sides] == expected


@pytest.mark.long
async def test_a_transaction_notices_a_marked_record_that_it_has_read_but_not_counted(db: Any, users: Any) -> None:
    attempts = []

    async def count(tx: aegis.Transaction) -> None:
        await users.within(tx).count(city="Leeds")
        if not attempts:
            await db.put("users/bob", '{"email": "b@x"}')
        attempts.append(await users.within(tx).get("bob"))
        await tx.put("total", str(await users.within(tx).count(city="York")))

    await db.transact(count)

    assert (await db.get("total")).value == b"1"


@pytest.mark.long
async def test_a_write_is_retried_if_its_index_is_dropped_meanwhile(
    db: Any, users: Any, old: Any, monkeypatch: Any
) -> None:
    await old.put("bob", User("b@x"))
    read_marks = IndexUse.read_marks

    async def drop_first(*arguments: Any, **options: Any) -> None:
        await asyncio.create_task(old.drop_undeclared_indexes(), context=Context())
        await read_marks(*arguments, **options)

    monkeypatch.setattr(IndexUse, "read_marks", drop_first)

    await db.transact(lambda tx: users.within(tx).put("ada", User("a@x")))

    assert await users.get("ada")


@pytest.mark.long
async def test_a_write_commits_if_its_marked_index_is_dropped_before_the_commit(db: Any, users: Any, old: Any) -> None:
    await old.put("bob", User("b@x"))
    is_first = True

    async def write(tx: aegis.Transaction) -> None:
        nonlocal is_first
        await users.within(tx).put("ada", User("a@x"))
        if is_first:
            is_first = False
            await asyncio.create_task(old.drop_undeclared_indexes(), context=Context())

    await db.transact(write)

    assert await users.get("ada")


@one_group
async def test_a_key_with_an_unknown_enum_member_stays_marked(db: Any) -> None:
    before, after = Enum("Region", {"EU": "eu"}), Enum("Region", {"EU": "eu", "US": "us"})
    earlier = db.collection("users/", User, key=tuple[before, int], indexes=[BY_EMAIL])
    await earlier.build_indexes()
    await db.collection("users/", User, key=tuple[after, int]).put((after.US, 1), User("a@x"))

    await earlier.build_indexes()

    later = db.collection("users/", User, key=tuple[after, int], indexes=[BY_EMAIL])
    assert await found(later, email="a@x") == [(after.US, 1)]


@pytest.mark.long
@one_group
async def test_a_record_that_one_commit_makes_permanent_keeps_its_entry(db: Any, users: Any) -> None:
    async with db.lease(ttl=60) as lease:
        async with db.transaction() as tx:
            await users.within(tx).put("ada", User("a@x"), lease=lease)
            await tx.put("users/ada", '{"email": "a@x"}')
        await users.build_indexes()

    assert await found(users, email="a@x") == ["ada"]


@pytest.mark.long
def test_the_blocking_api_finds_a_bypassing_write() -> None:
    with sync.open() as db:
        users = db.collection("users/", User, indexes=[BY_EMAIL])
        users.build_indexes()
        db.put("users/ada", '{"email": "a@x"}')

        assert users.find_one(email="a@x").key == "ada"
        with db.snapshot() as view:
            assert users.within(view).count(email="a@x") == 1
        with db.transaction() as tx, pytest.raises(aegis.UniqueViolation):
            users.within(tx).put("eve", User("a@x"))
