"""An object that was read keeps the stored fields that its class doesn't declare, and no other object gets them."""

import json
from collections import deque
from copy import copy
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from typing import Any, NotRequired, TypedDict

import attrs
import msgspec
import pydantic
import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.collections import undeclared
from aegis_replication._client.collections.schema import Schema
from tests.support.served_group_lab import story

KEY, NEWER = b"users/1", {"name": "eve", "is_blocked": True}


@dataclass
class User:
    name: str


class Struct(msgspec.Struct):
    name: str


class Model(pydantic.BaseModel):
    name: str


@attrs.define
class Attrs:
    name: str


class Keys(TypedDict):
    name: NotRequired[str]


@dataclass
class Team:
    lead: User | None = None
    members: list[User] = field(default_factory=list)
    by_seat: dict[int, User] = field(default_factory=dict)


@dataclass
class Tree:
    children: list[Tree]


def read(kind: Any, stored: Any) -> Any:
    return Schema("users/", kind, None).read(KEY, json.dumps(stored).encode())


def written(kind: Any, value: Any, key: bytes = KEY) -> Any:
    return json.loads(Schema("users/", kind, None).encode(key, value))


@pytest.mark.parametrize("kind", [User, Struct, Model, Attrs, User | int])
def test_only_the_object_that_was_read_keeps_its_fields_and_only_at_its_key(kind) -> None:
    user = read(kind, NEWER)
    assert written(kind, user) == NEWER

    user.name = "Eve"

    assert written(kind, user) == NEWER | {"name": "Eve"}
    assert written(kind, copy(user)) == written(kind, user, b"users/2") == {"name": "Eve"}


def test_typed_dict_keeps_an_undeclared_key_but_not_a_deleted_one() -> None:
    del (user := read(Keys, NEWER))["name"]

    assert written(Keys, user) == {"is_blocked": True}


def test_array_keeps_the_items_of_a_newer_struct() -> None:
    kind = msgspec.defstruct("Row", [("name", str)], array_like=True, tag=True)

    (row := read(kind, ["Row", "eve", True])).name = "Eve"

    assert written(kind, row) == ["Row", "Eve", True]


def test_nested_object_takes_its_fields_along_and_its_successor_gets_none() -> None:
    team = read(Team, {"lead": NEWER, "members": [{"name": "bob", "age": 7}], "by_seat": {"1": NEWER}})

    team.members.insert(0, team.lead)
    team.lead, team.by_seat[1].name = User("eve"), "Eve"

    assert written(Team, team) == {
        "lead": {"name": "eve"},
        "members": [NEWER, {"name": "bob", "age": 7}],
        "by_seat": {"1": NEWER | {"name": "Eve"}},
    }


def test_field_is_found_below_the_depth_of_the_outline() -> None:
    stored: dict[str, Any] = {"children": [], "color": "red"}
    for _ in range(undeclared._OUTLINE_DEPTH_MAX):
        stored = {"children": [stored]}

    assert written(Tree, read(Tree, stored)) == stored


def test_item_of_a_list_that_was_sorted_on_reading_does_not_get_the_fields_of_another() -> None:
    @dataclass
    class Sorted:
        users: list[User]

        def __post_init__(self) -> None:
            self.users.sort(key=lambda each: each.name)

    team = read(Sorted, {"users": [NEWER, {"name": "ada"}]})

    assert written(Sorted, team)["users"][0] == {"name": "ada"}


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_sorted_item_without_texts_of_its_own_does_not_get_the_fields_of_another(is_wrapped) -> None:
    @dataclass(order=True)
    class Day:
        day: date

    item = make_dataclass("Slot", [("at", Day)], order=True) if is_wrapped else Day
    kind = make_dataclass("Plan", [("slots", list[item])], namespace={"__post_init__": lambda self: self.slots.sort()})  # type: ignore[valid-type]
    days = [{"day": "2027-02-01"}, {"day": "2027-01-01"}]
    slots = [({"at": each} if is_wrapped else each) | {"guest": each["day"]} for each in days]

    for slot in written(kind, read(kind, {"slots": slots}))["slots"]:
        assert slot.get("guest") in (None, slot.get("at", slot)["day"])


def test_sorted_items_that_differ_only_in_a_none_do_not_get_the_fields_of_each_other() -> None:
    @dataclass
    class Seat:
        owner: str | None

    @dataclass
    class Row:
        seats: list[Seat]

        def __post_init__(self) -> None:
            self.seats.sort(key=lambda seat: seat.owner is None)

    row = read(Row, {"seats": [{"owner": None, "is_paid": False}, {"owner": "ada", "is_paid": True}]})

    assert written(Row, row)["seats"] == [{"owner": "ada"}, {"owner": None}]


def test_class_without_fields_and_item_of_a_deque_keep_their_fields() -> None:
    class Empty(pydantic.BaseModel):
        pass

    class Holder(pydantic.BaseModel):
        settings: Empty
        waiting: deque[Model]

    closed = msgspec.defstruct("Closed", [], tag=True)

    for kind, stored in (Holder, {"settings": NEWER, "waiting": [NEWER]}), (closed, {"type": "Closed"} | NEWER):
        assert written(kind, read(kind, stored)) == stored


@story
async def test_cas_fails_if_an_undeclared_field_of_the_expected_object_has_changed(cluster, db) -> None:
    users = db.collection("users/", User)
    await db.put(KEY, json.dumps(NEWER | {"is_blocked": False}))
    old, new = await users.get("1"), await users.get("1")
    new.name = "Eve"

    await db.put(KEY, json.dumps(NEWER))

    assert not await users.cas("1", new, expect=old)
    assert await users.cas("1", new, expect=await users.get("1"))


def test_model_with_an_infinity_and_an_alias_that_needs_escaping_keeps_its_fields() -> None:
    class Odd(pydantic.BaseModel, ser_json_inf_nan="constants"):
        limit: float = pydantic.Field(alias='the "limit"')
        owner: Model

    stored = {"limit": float("inf"), "owner": NEWER, "other": "text"}

    assert written(Odd, read(Odd, stored)) == stored


def test_removed_field_is_discarded() -> None:
    @dataclass
    class Later(User):
        __removed_fields__ = ("password",)

    assert written(Later, read(Later, NEWER | {"password": "hunter2"})) == NEWER


def test_record_that_lacks_a_field_is_converted_only_if_it_is_written_back_unchanged() -> None:
    @dataclass
    class Later(User):
        hash: str = ""

    user = read(Later, {"name": "ada", "other": 1})
    assert written(Later, user) == {"name": "ada", "hash": ""}

    user.name = "Ada"
    assert written(Later, user) == {"name": "Ada", "hash": "", "other": 1}


def test_field_that_a_validator_would_read_is_dropped() -> None:
    class Renamed(Model):
        @pydantic.model_validator(mode="before")
        @classmethod
        def rename(cls, data: Any) -> Any:
            return data | {"name": data["former"]} if "former" in data else data

    (user := read(Renamed, NEWER | {"former": "eve"})).name = "Eve"

    assert written(Renamed, user) == NEWER | {"name": "Eve"}


def test_record_without_such_fields_is_not_searched(monkeypatch) -> None:
    monkeypatch.delattr(undeclared.FieldSearch, "_search")

    assert read(Team, {"lead": None, "members": [{"name": "ada"}], "by_seat": {"1": {"name": "bob"}}}).members


def test_record_with_a_union_is_not_searched_if_its_own_class_has_written_it(monkeypatch) -> None:
    monkeypatch.delattr(undeclared.FieldSearch, "_search")
    schema = Schema("users/", list[User | int], None)

    assert schema.read(KEY, schema.encode(KEY, [User("ada"), 7])) == [User("ada"), 7]


def test_table_holds_an_object_only_while_the_program_has_it() -> None:
    number = id(user := read(User, NEWER))
    assert number in undeclared.READ_RECORDS.by_id

    del user

    assert number not in undeclared.READ_RECORDS.by_id


@pytest.mark.parametrize(("limit", "value"), [("HELD_RECORDS", 5), ("HELD_BYTES", 5 * len(json.dumps(NEWER)))])
def test_table_holds_only_the_last_structs(monkeypatch, limit, value) -> None:
    monkeypatch.setattr(undeclared, limit, value)

    users = [read(Struct, NEWER) for _ in range(15)]

    assert [written(Struct, each) for each in users[-5:]] == [NEWER] * 5
    assert written(Struct, users[0]) == {"name": "eve"}


@story
async def test_each_read_and_write_of_a_collection_keeps_the_fields(cluster, db) -> None:
    async def rename(tx) -> None:
        (user := await users.within(tx).get("1")).name += "!"
        assert await users.within(tx).cas("1", user, expect=await users.get("1"))

    users = db.collection("users/", User, indexes=[aegis.Index("name", unique=True)])
    await db.put(KEY, json.dumps(NEWER))
    await users.build_indexes()

    for get in lambda: users.get_entry("1"), lambda: users.find_one(name="eve!"), lambda: anext(users.scan()):
        (entry := await get()).value.name += "!"
        assert await users.cas("1", entry.value, expect_version=entry.version)
    await users.put("1", await users.get("1"))
    await db.transact(rename)

    assert json.loads((await db.get(KEY)).value) == NEWER | {"name": "eve!!!!"}


def test_blocking_batch_keeps_the_fields() -> None:
    with sync.open() as db:
        users = db.collection("users/", User)
        db.put(KEY, json.dumps(NEWER))

        users.within(batch := db.batch()).put("1", users.get("1"))
        batch.commit()

        assert json.loads(db.get(KEY).value) == NEWER
