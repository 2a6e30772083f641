"""Lookups are right or refused if a default comes from a factory, or if a writer omits an indexed field."""

from contextlib import nullcontext
from dataclasses import field, make_dataclass
from itertools import count
from typing import Any, NotRequired, TypedDict

import attrs
import msgspec
import pydantic
import pytest
import sqlmodel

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
    "array": lambda make: msgspec.defstruct(
        "User", [("plan", str, msgspec.field(default_factory=make))], array_like=True
    ),
    "model": lambda make: pydantic.create_model("User", plan=(str, pydantic.Field(default_factory=make))),
    "SQLModel": lambda make: pydantic.create_model(
        "User", __base__=sqlmodel.SQLModel, plan=(str, sqlmodel.Field(default_factory=make))
    ),
    "attrs": lambda make: attrs.define(
        type("User", (), {"__annotations__": {"plan": str}, "plan": attrs.Factory(make)})
    ),
    "dataclass with Field": lambda make: make_dataclass("User", [("plan", str, pydantic.Field(default_factory=make))]),
}


def struct(default: str, **options: Any) -> Any:
    return msgspec.defstruct("User", [("plan", str, default)], **options)


FREE, PAID = struct("free", omit_defaults=True), struct("paid", omit_defaults=True)
NEEDS_VALUE = "key 'old', which gets a field from its default_factory"
FORMER_RESULT = "key 'old' under a former result of its default_factory"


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


def refused(reason: str = "key 'old' under a former default") -> Any:
    return pytest.raises(aegis.IndexNotReady, match=reason)


def varying() -> Any:
    numbers = count()
    return lambda: str(next(numbers))


@one_group
@pytest.mark.parametrize("style", WITH_FACTORY)
async def test_constant_factory_lists_the_records_that_lack_its_field(db, style) -> None:
    await db.put("users/old", "[]" if style == "array" else "{}")
    await built(db, struct("paid", array_like=style == "array"))
    (users,) = await built(db, kind := WITH_FACTORY[style](lambda: "paid"))

    await users.put("new", kind(plan="paid"))

    assert await found(users, plan="paid") == ["new", "old"]


@one_group
@pytest.mark.parametrize("style", WITH_FACTORY)
async def test_lookups_are_refused_until_each_record_has_the_field_of_a_varying_factory(db, style) -> None:
    await db.put("users/old", "[]" if style == "array" else "{}")
    users = users_of(db, WITH_FACTORY[style](varying()))

    for call in users.build_indexes, lambda: users.find(plan="0"), lambda: users.find(plan="other"):
        with refused(NEEDS_VALUE):
            await call()

    async for each in users.scan():
        await users.cas(each.key, each.value, expect_version=each.version)
    assert await found(users, plan=each.value.plan) == ["old"]


@one_group
async def test_record_that_lacks_the_field_of_a_varying_factory_is_noticed_after_the_check(db) -> None:
    (users,) = await built(db, WITH_FACTORY["dataclass"](varying()))
    assert await found(users, plan="paid") == []

    await db.put("users/old", "{}")

    for call in users.build_indexes, lambda: users.find(plan="paid"):
        with refused(NEEDS_VALUE):
            await call()


@pytest.mark.parametrize("scope", ["client", "transaction", "snapshot"])
async def test_lookup_is_refused_once_a_factory_gives_another_result(db, scope) -> None:
    days = ["monday"]
    await db.put("users/old", "{}")
    (users,) = await built(db, WITH_FACTORY["dataclass"](lambda: days[-1]))

    async with nullcontext() if scope == "client" else getattr(db, scope)() as within:
        source = users if within is None else users.within(within)
        assert await found(source, plan="monday") == ["old"]
        days.append("tuesday")
        with refused(FORMER_RESULT):
            await source.find(plan="tuesday")

    await users.check_indexes(repair=True)
    assert await found(users, plan="tuesday") == ["old"]


@one_group
async def test_class_with_another_constant_factory_is_refused(db) -> None:
    await db.put("users/old", "{}")
    (former,) = await built(db, WITH_FACTORY["struct"](lambda: "free"))

    with refused(FORMER_RESULT):
        await users_of(db, WITH_FACTORY["struct"](lambda: "paid")).find(plan="paid")
    assert await found(former, plan="free") == ["old"]


async def test_result_of_a_factory_is_recorded_so_that_later_clients_read_no_records(tmp_path, monkeypatch) -> None:
    kind = WITH_FACTORY["dataclass"](lambda: "paid")
    async with aegis.open(tmp_path / "data") as db:
        await db.put("users/old", "{}")
        await built(db, kind)
    monkeypatch.delattr(DefaultsCheck, "_scan")

    async with aegis.open(tmp_path / "data") as db:
        await db.put("users/later", "{}")
        (users,) = await built(db, kind)

        assert await found(users, plan="paid") == ["later", "old"]


@one_group
async def test_only_the_factories_that_records_take_must_be_constant(db) -> None:
    inner = make_dataclass("Inner", [("plan", str, "free"), ("id", str, field(default_factory=varying()))])
    fields = [("inner", inner, field(default_factory=inner)), ("seen", str, field(default_factory=varying()))]
    await db.put("users/old", '{"seen": "today"}')
    users = db.collection("users/", make_dataclass("User", fields), indexes=[Index("inner.plan", "seen")])

    await users.build_indexes()

    assert await users.count({"inner.plan": "free"}) == 1


@one_group
async def test_factory_that_derives_its_value_lists_the_records_that_lack_its_field(db) -> None:
    derived = pydantic.Field(default_factory=lambda data: data["name"].upper())
    await db.put("users/old", '{"name": "ada"}')

    (users,) = await built(db, pydantic.create_model("User", name=(str, ...), plan=(str, derived)))

    assert await found(users, plan="ADA") == ["old"]


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_lookup_of_an_excluded_field_is_refused_once_its_factory_gives_another_result(db, in_transaction) -> None:
    days = ["monday"]
    kind = pydantic.create_model("User", plan=(str, pydantic.Field(default_factory=lambda: days[-1], exclude=True)))
    (users,) = await built(db, kind)
    assert await found(users, plan="monday") == []
    for key in "first", "old":
        async with db.transaction() if in_transaction else nullcontext() as tx:
            await (users.within(tx) if tx else users).put(key, kind())
    await users.build_indexes()
    assert await found(users, plan="monday") == ["first", "old"]

    days.append("tuesday")

    with refused("former result"):
        await users.find(plan="tuesday")


@one_group
@pytest.mark.parametrize("style", WITH_FACTORY)
async def test_factory_is_not_called_while_all_records_have_its_field(db, style) -> None:
    numbers = count()
    kind = WITH_FACTORY[style](lambda: str(next(numbers)))
    users = db.collection("users/", kind, indexes=[Index("plan", unique=True)])

    await users.put("new", kind(plan="gold"))
    await users.build_indexes()

    assert await found(users, plan=Interval()) == ["new"]
    assert next(numbers) == 0


@one_group
async def test_field_of_a_factory_under_a_former_alias_does_not_count_as_missing(db) -> None:
    aliased = pydantic.Field(default_factory=str, validation_alias=pydantic.AliasChoices("P", "former"))
    users = users_of(db, kind := pydantic.create_model("User", plan=(str, aliased)))

    await db.put("users/old", '{"former": "gold"}')
    await users.put("new", kind(P="gold"))
    await users.build_indexes()

    assert await found(users, plan="gold") == ["new", "old"]


@one_group
async def test_record_that_lacks_the_field_of_a_factory_is_refused_if_a_union_has_two_names_for_it(db) -> None:
    plan = [("plan", str, msgspec.field(default_factory=varying()))]
    kind = msgspec.defstruct("User", plan, tag=True) | msgspec.defstruct("Team", plan, tag=True, rename="upper")
    await db.put("users/old", '{"type": "User"}')
    users = users_of(db, kind)

    with refused(NEEDS_VALUE):
        await users.build_indexes()

    await users.put("old", user := await users.get("old"))
    assert await found(users, plan=user.plan) == ["old"]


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


@pytest.mark.parametrize("shards", [{}, {"shards": 3}], ids=["one group", "shards"])
async def test_readers_attempt_to_record_its_defaults_is_no_audited_failure(tmp_path, caplog, shards) -> None:
    async with aegis.open(tmp_path / "data", **shards) as db:
        (former,) = await built(db, FREE)
        before = await db.get(key := former._indexes.declared[0].defaults_key)
        await db.add_user("root", "admin")
        token = await db.add_user("reader", "read")

    async with aegis.open(tmp_path / "data", token=token, **shards) as db:
        await built(db, PAID)
        assert await db.get(key) == before
        assert "denied" not in caplog.text

        with pytest.raises(aegis.PermissionDenied):
            await db.batch().put(key, "").put("users/1", "{}").commit()
        assert "denied" in caplog.text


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
        struct("free", array_like=True, tag=True),
        pydantic.create_model("User", plan=(str, pydantic.Field("free", alias="PLAN"))),
    ],
    ids=["plain", "renamed", "array", "alias"],
)
async def test_write_that_stores_the_default_withdraws_no_other(db, kind) -> None:
    former, _ = await built(db, kind, PAID)
    before = await db.get(key := former._indexes.declared[0].defaults_key)

    await former.put("new", kind())

    assert await db.get(key) == before
