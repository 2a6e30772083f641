"""Lookups are right or refused if a default comes from a factory, or if a writer omits an indexed field."""

from dataclasses import field, make_dataclass
from functools import partial
from itertools import count
from typing import Any, NotRequired, TypedDict

import attrs
import msgspec
import pydantic
import pytest

import aegis_replication as aegis
from aegis_replication import Index, Interval
from aegis_replication._client.collections.indexes import maintenance
from aegis_replication._client.collections.indexes.defaults import DefaultsCheck
from aegis_replication._client.collections.indexes.registry import Registry
from aegis_replication._client.collections.indexes.writes import ClientWrites
from tests.support.indexed_users import _db, found, one_group  # noqa: F401

pytestmark = pytest.mark.long

WITH_FACTORY: dict[str, Any] = {
    "dataclass": lambda make: make_dataclass("User", [("plan", str, field(default_factory=make))]),
    "struct": lambda make: msgspec.defstruct("User", [("plan", str, msgspec.field(default_factory=make))]),
    "model": lambda make: pydantic.create_model("User", plan=(str, pydantic.Field(default_factory=make))),
    "attrs": lambda make: attrs.define(
        type("User", (), {"__annotations__": {"plan": str}, "plan": attrs.Factory(make)})
    ),
    "dataclass with Field": lambda make: make_dataclass("User", [("plan", str, pydantic.Field(default_factory=make))]),
}


def struct(default: str, **options: Any) -> Any:
    return msgspec.defstruct("User", [("plan", str, default)], **options)


FREE, PAID = struct("free", omit_defaults=True), struct("paid", omit_defaults=True)


@pytest.fixture(autouse=True)
def _no_background_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave marks until a test builds, because the class that repairs first decides which other one is refused."""
    monkeypatch.setattr(maintenance, "clean_in_background", lambda *_: None)


def users_of(db: Any, kind: Any) -> Any:
    return db.collection("users/", kind, indexes=[Index("plan")])


async def built(db: Any, *kinds: Any) -> list[Any]:
    for users in (collections := [users_of(db, kind) for kind in kinds]):
        await users.build_indexes()
    return collections


def varying() -> Any:
    return WITH_FACTORY["dataclass"](partial(next, map(str, count())))


def refused(reason: str = "key 'old' under a former default") -> Any:
    return pytest.raises(aegis.IndexNotReady, match=reason)


@one_group
@pytest.mark.parametrize("style", WITH_FACTORY)
@pytest.mark.parametrize("had_factory", [True, False])
async def test_lookup_of_a_new_factory_value_is_refused_until_a_repair(db, style, had_factory) -> None:
    await db.put("users/old", "{}")
    await built(db, WITH_FACTORY[style](lambda: "free") if had_factory else FREE)
    users = users_of(db, WITH_FACTORY[style](lambda: "paid"))

    with refused():
        await users.find(plan="paid")

    await users.check_indexes(repair=True)
    assert await found(users, plan="paid") == ["old"]


@one_group
async def test_changed_factory_that_reads_other_fields_is_refused(db) -> None:
    def model(make: Any) -> Any:
        return pydantic.create_model("User", name=(str, ...), plan=(str, pydantic.Field(default_factory=make)))

    await db.put("users/old", '{"name": "Ada"}')
    (former,) = await built(db, model(lambda data: data["name"].lower()))
    assert await found(former, plan="ada") == ["old"]

    with refused():
        await users_of(db, model(lambda data: data["name"].upper())).find(plan="ADA")


@one_group
async def test_range_of_a_varying_default_is_refused_until_each_record_has_the_field(db) -> None:
    await db.put("users/old", "{}")
    users = users_of(db, varying())

    with refused("put the record again"):
        await users.build_indexes()
    with refused("put the record again"):
        await users.find(plan=Interval())

    await users.put("old", await users.get("old"))
    assert await found(users, plan=Interval()) == ["old"]


@one_group
async def test_single_values_of_a_varying_default_need_no_check(db, monkeypatch) -> None:
    users = db.collection("users/", kind := varying(), indexes=[Index("plan", unique=True)])
    await users.build_indexes()
    monkeypatch.delattr(DefaultsCheck, "require")

    await users.put("new", user := kind())

    assert await found(users, plan=user.plan) == ["new"]


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_record_that_the_former_class_stores_without_the_field_is_noticed(db, in_transaction) -> None:
    former, users = await built(db, FREE, PAID)
    assert await found(users, plan="paid") == []

    for key in "first", "old":  # the first is marked
        if in_transaction:
            async with db.transaction() as tx:
                await former.within(tx).put(key, FREE())
        else:
            await former.put(key, FREE())

    with refused():
        await users.find(plan="paid")
    assert await found(former, plan="free") == ["first", "old"]


@one_group
async def test_typed_dict_that_omits_the_field_is_noticed(db) -> None:
    class User(TypedDict):
        plan: NotRequired[str]

    former, users = await built(db, User, PAID)

    await former.put("old", {})
    await former.build_indexes()

    with refused():
        await users.find(plan="paid")


async def test_former_class_that_omits_the_field_again_after_a_check_is_noticed(db) -> None:
    former, users = await built(db, FREE, PAID)
    await former.put("old", FREE())
    await former.delete("old")
    await former.build_indexes()
    assert await found(users, plan="paid") == []

    await former.put("first", FREE())
    await former.put("old", FREE())

    with refused():
        await users.find(plan="paid")


@one_group
async def test_record_that_a_check_has_accepted_for_its_mark_is_checked_again(db, monkeypatch) -> None:
    former, users = await built(db, FREE, PAID)
    await former.put("old", FREE())
    clear = Registry.clear

    async def look_up_and_clear(*given: Any) -> bool:
        assert await found(users, plan="paid") == ["old"]
        return await clear(*given)

    monkeypatch.setattr(Registry, "clear", look_up_and_clear)
    await former.build_indexes()

    with refused():
        await users.find(plan="paid")


@one_group
async def test_repair_is_noticed_if_the_record_without_the_field_already_has_its_entry(db) -> None:
    former, users = await built(db, kind := struct("free"), PAID)
    await former.put("old", kind())

    await db.put("users/old", "{}")
    await former.build_indexes()

    with refused():
        await users.find(plan="paid")


@one_group
async def test_claim_is_noticed_although_its_transaction_has_removed_the_record(db) -> None:
    former, users = await built(db, FREE, PAID)
    assert await found(users, plan="paid") == []

    async with db.transaction() as tx:
        await former.within(tx).put("first", FREE())
        await former.within(tx).delete("first")
    await former.put("old", FREE())

    with refused():
        await users.find(plan="paid")


@one_group
async def test_check_without_a_seal_is_not_trusted_later(db) -> None:
    former, users = await built(db, FREE, PAID)
    await db.put("users/marked", '{"plan": "gold"}')
    assert await found(users, plan="paid") == []

    await former.put("first", FREE())
    await former.delete("first")
    await former.put("old", FREE())

    with refused():
        await users.find(plan="paid")


@pytest.mark.parametrize("is_sealed", [True, False])
async def test_transaction_does_not_commit_after_it_has_missed_an_omitted_field(db, is_sealed) -> None:
    former, users = await built(db, FREE, PAID)
    if not is_sealed:
        await db.put("users/marked", '{"plan": "gold"}')

    with refused():
        async with db.transaction() as tx:
            await tx.put("total", str(await users.within(tx).count(plan="paid")))
            await former.put("first", FREE())
            await former.delete("first")
            await former.put("old", FREE())


@one_group
async def test_snapshot_is_refused_although_its_unlisted_record_is_gone(db) -> None:
    await db.put("users/old", "{}")
    (former,), users = await built(db, FREE), users_of(db, PAID)

    async with db.snapshot() as view:
        await former.delete("old")
        for _ in range(2):
            with refused():
                await users.within(view).find(plan="paid")
            assert await found(users, plan="paid") == []


async def test_reader_does_not_scan_the_snapshots_that_follow_its_check(tmp_path, monkeypatch) -> None:
    async with aegis.open(tmp_path / "data") as db:
        await built(db, FREE)
        await db.add_user("root", "admin")
        token = await db.add_user("reader", "read")

    async with aegis.open(tmp_path / "data", token=token) as db:
        (users,) = await built(db, PAID)
        monkeypatch.delattr(DefaultsCheck, "_scan")
        async with db.snapshot() as view:
            assert await found(users.within(view), plan="paid") == []


async def test_reader_is_refused_while_another_class_may_omit_the_field(tmp_path) -> None:
    async with aegis.open(tmp_path / "data") as db:
        (former,) = await built(db, FREE)
        await former.put("old", FREE())
        await former.delete("old")
        await db.add_user("root", "admin")
        token = await db.add_user("reader", "read")

    async with aegis.open(tmp_path / "data", token=token) as db:
        assert await found(users_of(db, FREE), plan="free") == []
        with refused("as a user who may write"):
            await users_of(db, PAID).find(plan="paid")


async def test_only_the_first_write_that_omits_the_field_takes_a_transaction(db, monkeypatch) -> None:
    (users,) = await built(db, FREE)
    await users.put("a", FREE())
    monkeypatch.delattr(ClientWrites, "_run")

    await users.put("b", FREE())

    assert await found(users, plan="free") == ["a", "b"]


@one_group
@pytest.mark.parametrize(
    "kind",
    [
        struct("free"),
        struct("free", rename="upper"),
        pydantic.create_model("User", plan=(str, pydantic.Field("free", alias="PLAN"))),
    ],
    ids=["plain", "renamed", "alias"],
)
async def test_write_that_stores_the_default_withdraws_no_other(db, kind) -> None:
    former, _ = await built(db, kind, PAID)
    before = await db.get(key := former._indexes.declared[0].defaults_key)

    await former.put("new", kind())

    assert await db.get(key) == before
