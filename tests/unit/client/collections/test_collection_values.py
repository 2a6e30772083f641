"""A collection returns the value that it accepted, and otherwise refuses the write and names the field."""

from collections import deque
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, StrEnum
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, NewType, NotRequired, TypedDict, TypeVar

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
from pydantic import BaseModel, Field, PositiveInt

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.collections.schema import Schema
from aegis_replication._values.round_trip import RoundTrip
from tests.support import variants
from tests.support.typed_values import SECRET, Light, Line, Pin, Wine

T = TypeVar("T")


def stored(kind: Any, value: Any) -> bytes:
    return Schema[Any]("", kind, None).encode(b"key", value)


def loaded(kind: Any, data: bytes) -> Any:
    return Schema[Any]("", kind, None).decode(b"key", data)


def around(kind: Any) -> Any:
    """Return a dataclass with a field `item`. msgspec decodes it, whereas pydantic would decode `Box[kind]`."""
    return make_dataclass("Outer", [("item", kind)])


@pytest.fixture
async def db() -> AsyncIterator[aegis.Client]:
    async with aegis.open(election_timeout=(10, 20), heartbeat_interval=3) as database:
        yield database


# --- values that would change ---


class User(BaseModel):
    name: str = "ada"
    password: str = Field(default="", exclude=True)


class Entity(User):
    def __eq__(self, other: object) -> bool:
        return isinstance(other, Entity) and self.name == other.name


class Login(BaseModel):
    password: Annotated[str, pydantic.AfterValidator(lambda text: text + "#")]


@dataclass
class Salted:
    password: str

    def __post_init__(self) -> None:
        self.password += "#"


@dataclass
class Box(Generic[T]):
    item: T


class Deposit(BaseModel):
    amount: int


class Withdrawal(BaseModel):
    amount: int


class Refund(Deposit):
    pass


@attrs.define
class Token:
    _text: str = ""


class Card(BaseModel):
    pin: Pin


class Open(BaseModel, extra="allow"):
    pass


class Event(TypedDict):
    payload: Any


class Up(NamedTuple):
    steps: int


class Down(NamedTuple):
    steps: int


class Move(BaseModel):
    way: Up | Down = Field(default=Up(0), union_mode="left_to_right")
    color: Light | Wine = Light.RED
    code: Decimal | str = Field(default=Decimal(0), union_mode="left_to_right")


@pytest.mark.parametrize(
    ("kind", "value", "path", "advice"),
    [
        (User, User(password=SECRET), "password", "excluded.*aegis.Lossy"),
        (Entity, Entity(password=SECRET), "password", "excluded"),
        (Team := around(list[User]), Team([User(), User(password=SECRET)]), "item[1].password", "excluded"),
        (dict[str, User], {SECRET: User(password=SECRET)}, "[...].password", "excluded"),
        (Token, Token(SECRET), "_text", "excluded"),
        (Login, Login(password=SECRET), "password", "validators"),
        (Salted, Salted(SECRET), "password", "__post_init__"),
        (Deposit | Withdrawal, Withdrawal(amount=7), "", "Withdrawal would be read back as Deposit.*Literal"),
        (Deposit | Refund, Refund(amount=7), "", "Refund would be read back as Deposit"),
        (Move, Move.model_construct(way=Down(1)), "way", "Down would be read back as Up"),
        (Move, Move(color=Wine.RED), "color", "Wine would be read back as Light"),
        (Move, Move.model_construct(code="007"), "code", "str would be read back as Decimal"),
        (Card, Card(pin=Pin(SECRET)), "pin", "masks this secret.*serializer"),
        (Open, Open(day=date.min), "day", "date would be read back as str.*exact type"),
        (Event, {"payload": (1, 2)}, "payload", "tuple would be read back as list"),
        (Box[Any], Box({1: 2}), "item[...][0]", "int would be read back as str"),
    ],
)
def test_lossy_value_is_rejected_with_field_name_and_remedy(kind: Any, value: Any, path: str, advice: str) -> None:
    with pytest.raises(aegis.InvalidValue, match=f"can't be stored as.*{advice}.*nothing was written") as raised:
        stored(kind, value)

    assert raised.value.field == path
    assert SECRET not in f"{raised.value} {raised.value.__cause__}"


async def test_every_write_method_rejects_a_lossy_value(db: aegis.Client) -> None:
    users, user = db.collection("u/", User), User(password=SECRET)

    for write in [
        lambda: users.put("1", user),
        lambda: users.cas("1", user, expect_version=0),
        lambda: users.within(db.batch()).put("1", user),
        lambda: db.transact(lambda tx: users.within(tx).put("1", user)),
        lambda: db.transact(lambda tx: users.within(tx).cas("1", user, expect_version=0)),
    ]:
        with pytest.raises(aegis.InvalidValue, match="field 'password'"):
            await write()

    assert await db.count() == 0


async def test_cas_accepts_a_lossy_expected_value(db: aegis.Client) -> None:
    logins = db.collection("l/", Login)
    await db.put("l/1", '{"password":"a"}')

    assert not await logins.cas("1", None, expect=Login(password="b"))
    assert await logins.cas("1", None, expect=await logins.get("1"))


async def test_cas_rejects_an_expected_value_of_another_type(db: aegis.Client) -> None:
    numbers = db.collection("n/", int)
    await numbers.put("1", 7)

    with pytest.raises(aegis.InvalidValue, match="not a valid int"):
        await numbers.cas("1", 8, expect="7")


def test_unions_that_differ_only_in_order_get_separate_codecs() -> None:
    assert type(loaded(Deposit | Withdrawal, b'{"amount":7}')) is Deposit
    assert type(loaded(Withdrawal | Deposit, b'{"amount":7}')) is Withdrawal


def test_field_annotated_lossy_may_be_dropped() -> None:
    class Signup(User):
        captcha: Annotated[str, sync.Lossy] = Field(default="", exclude=True)

    assert stored(Signup, Signup(captcha="x7")) == b'{"name":"ada"}'
    assert stored(Annotated[Any, aegis.Lossy], (1,)) == b"[1]"
    assert stored(TypedDict("Note", {"any": Annotated[Any, aegis.Lossy]}), {"any": (1,)}) == b'{"any":[1]}'
    with pytest.raises(aegis.InvalidValue, match="field 'password'"):
        stored(Signup, Signup(captcha="x7", password=SECRET))


# --- values that are preserved, although == may not say so ---


@dataclass(eq=False, frozen=True)
class Tag:
    name: str


@attrs.define(eq=False)
class Part:
    sizes: list[float]


class Money:
    def __init__(self, cents: int) -> None:
        self.cents = cents


class Exotic(BaseModel, arbitrary_types_allowed=True, ser_json_inf_nan="constants", defer_build=True):
    money: Annotated[Money, pydantic.PlainValidator(Money), pydantic.PlainSerializer(lambda money: money.cents)]
    array: Annotated[np.ndarray, pydantic.PlainValidator(np.array), pydantic.PlainSerializer(np.ndarray.tolist)]
    queue: deque[Tag]
    ratio: float
    text: pydantic.Json[list[int]]
    old: int = Field(default=0, deprecated=True)


class Page(BaseModel, Generic[T]):
    item: T


class Book(BaseModel):
    page: Page[int]


@variants.quick("Exotic-value8")
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (User, User()),
        (set[Tag], {Tag("a"), Tag("b"), Tag("c")}),
        (dict[str, Part], {"a": Part([1.5])}),
        (Decimal, Decimal("NaN")),
        (Box[StrEnum("Stage", ["done"])], Box("done")),
        (tuple[int], Up(1)),
        (tuple[Book, Tag], (Book.model_construct(page=Page(item=1)), Tag("a"))),
        (pydantic.RootModel[list[Tag]], pydantic.RootModel[list[Tag]]([Tag("a")])),
        (Exotic, Exotic(money=7, array=[1, 2], queue=[Tag("a")], ratio=float("nan"), text="[1]")),
    ],
)
def test_value_that_round_trips_to_equal_contents_is_accepted(kind: Any, value: Any) -> None:
    data = stored(kind, value)

    assert sorted(stored(kind, loaded(kind, data))) == sorted(data)  # the order of a set varies


def test_another_class_with_equal_fields_is_refused() -> None:
    deposit, withdrawal = (make_dataclass(name, [("amount", int)]) for name in ("Deposit", "Withdrawal"))

    with pytest.raises(aegis.InvalidValue, match="Withdrawal"):
        stored(list[deposit], [withdrawal(1)])


async def test_cas_compares_the_contents_of_a_class_without_equality(db: aegis.Client) -> None:
    kind = make_dataclass("Plain", [("number", int)], eq=False)
    records = db.collection("r/", kind)
    await records.put("a", kind(1))

    assert not await records.cas("a", kind(3), expect=kind(2))
    assert await records.cas("a", kind(3), expect=kind(1))


def test_round_trip_check_skips_field_comparison_for_simple_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(RoundTrip, "_compare")

    assert stored(Box[list[Deposit]], Box([Deposit(amount=7)])) == b'{"item":[{"amount":7}]}'


# --- aliases ---


class Customer(BaseModel):
    id: str = Field(default="", alias="_id")
    external_id: str = Field(default="", alias="id")


class Swapped(BaseModel):
    left: str = Field(validation_alias=pydantic.AliasChoices("right", "r"))
    right: str = Field(validation_alias="left")


class Initialized(BaseModel):
    user_name: str = Field(default="", alias="userName")

    def __init__(self, **values: Any) -> None:
        super().__init__(**values)


class Renamed(BaseModel):
    name: str = Field(default="", validation_alias=pydantic.AliasChoices("name", "title"))


@pytest.mark.parametrize(
    "value", [Customer(_id="own", id="external"), Swapped(left="a", right="b"), Initialized(userName="ada")]
)
def test_each_aliased_field_returns_its_own_value(value: Any) -> None:
    kind, outer = type(value), around(type(value))

    assert loaded(kind, stored(kind, value)) == value
    assert loaded(outer, stored(outer, outer(value))) == outer(value)


@pytest.mark.parametrize("is_deferred", [False, True])
def test_aliases_are_found_in_a_union_and_in_a_deferred_model(is_deferred: bool) -> None:
    class Order(BaseModel, defer_build=is_deferred):
        buyer: Customer | int

    order = loaded(Order, b'{"buyer":{"id":"own","external_id":"external"}}')

    assert order.buyer == Customer(_id="own", id="external")


@pytest.mark.parametrize(
    ("data", "value"),
    [
        (b'{"id":"own","external_id":"external"}', Customer(_id="own", id="external")),
        (b'{"_id":"own","id":"external"}', Customer(_id="own", id="external")),
        (b'{"title":"ada"}', Renamed(name="ada")),
    ],
)
def test_values_stored_by_name_or_by_alias_are_read(data: bytes, value: Any) -> None:
    assert loaded(type(value), data) == value


# --- pydantic's rules in other classes ---


class Shelf(msgspec.Struct):
    boxes: Annotated[list[Box[PositiveInt]], Field(max_length=2)]
    next: "Shelf | None" = None


class Counts(TypedDict):
    count: NotRequired[NewType("Count", PositiveInt)]


class Size(NamedTuple):
    width: PositiveInt


@dataclass
class Crate(Box[PositiveInt]):
    label: str = Field(default="none", max_length=4)


@pydantic.dataclasses.dataclass(config={"strict": True})
class Period:
    start: int = Field(alias="from")
    end: int = 9
    notes: list[str] = Field(default_factory=list)

    @pydantic.model_validator(mode="after")
    def ordered(self) -> "Period":
        if self.end < self.start:
            raise ValueError("ends before it starts")
        return self


@pytest.mark.parametrize(
    ("kind", "valid", "invalid", "path"),
    [
        (around(PositiveInt | None), b'{"item":null}', b'{"item":0}', "item"),
        (Shelf, b'{"boxes":[]}', b'{"boxes":[{"item":1},{"item":1},{"item":1}]}', "boxes"),
        (Shelf, b'{"boxes":[]}', b'{"boxes":[],"next":{"boxes":[{"item":0}]}}', "next.boxes[0].item"),
        (list[Counts], b"[{}]", b'[{"count":0}]', "[0].count"),
        (Size | int, b"0", b"[0]", "width"),
        (list[NewType("Tally", Counts)], b"[{}]", b'[{"count":0}]', "[0].count"),
        (around(NewType("Parcel", Crate)), b'{"item":{"item":1}}', b'{"item":{"item":0,"label":""}}', "item.item"),
        (Crate, b'{"item":1}', b'{"item":0,"label":""}', "item"),
        (Crate, b'{"item":1}', b'{"item":1,"label":"large"}', "label"),
        (around(Line), b'{"item":{"code":""}}', b'{"item":{"code":"","quantity":0}}', "item.quantity"),
        (around(Period), b'{"item":{"start":1}}', b'{"item":{"start":10,"notes":[]}}', "item"),
    ],
)
def test_pydantic_validation_applies_inside_other_classes(kind: Any, valid: bytes, invalid: bytes, path: str) -> None:
    assert stored(kind, loaded(kind, valid))

    with pytest.raises(aegis.InvalidValue) as reading:
        loaded(kind, invalid)
    with pytest.raises(aegis.InvalidValue) as writing:
        stored(kind, msgspec.json.decode(invalid, type=kind))

    assert reading.value.field == writing.value.field == path


def test_missing_field_of_a_nested_pydantic_dataclass_gets_its_default() -> None:
    assert loaded(around(Line), b'{"item":{"code":"cmVk"}}').item == Line(b"red", quantity=1)
    assert loaded(around(Period), b'{"item":{"start":1}}').item.notes == []
    with pytest.raises(aegis.InvalidValue, match=r"field 'item\.start'.*required"):
        loaded(around(Period), b'{"item":{}}')


# --- conversions that lose nothing ---


@pytest.mark.parametrize(
    ("hint", "given", "expected"),
    [(Sequence[int], (1, 2), [1, 2]), (dict[str, Sequence[int]] | None, {"a": ()}, {"a": []})],
)
def test_tuple_in_a_sequence_field_comes_back_as_a_list(hint, given, expected):
    assert loaded(hint, stored(hint, given)) == expected
    for kind in (around(hint), pydantic.create_model("Model", item=(hint, ...))):
        assert loaded(kind, stored(kind, kind(item=given))).item == expected


def test_tuple_is_still_rejected_outside_sequence_fields():
    kind = make_dataclass("Pair", [("items", Sequence[int]), ("other", Any)])
    with pytest.raises(aegis.InvalidValue, match=r"field 'other'.*tuple would be read back as list"):
        stored(kind, kind((1,), (1,)))


Size = Enum("Size", {"SMALL": "s"})


@pytest.mark.parametrize(("hint", "default", "expected"), [(Path, "/srv", Path("/srv")), (Size, Size.SMALL, "s")])
def test_model_default_is_read_back_as_pydantic_converts_it(hint, default, expected):
    kind = pydantic.create_model("Model", __config__={"use_enum_values": True}, item=(hint, default))
    assert loaded(kind, stored(kind, kind())).item == expected


@pytest.mark.parametrize(
    ("hint", "default"),
    [
        (Decimal | str, "007"),
        (list[pydantic.SecretStr], (pydantic.SecretStr("a"),)),
        (Annotated[str, pydantic.AfterValidator(lambda text: text + "#")], "a"),
    ],
)
def test_lossy_default_value_is_rejected(hint, default):
    kind = pydantic.create_model("Model", item=(hint, default))
    with pytest.raises(aegis.InvalidValue, match="field 'item'"):
        stored(kind, kind())


def test_dataclass_that_was_read_is_written_with_the_defaults_that_its_record_lacked() -> None:
    user = make_dataclass("User", [("plan", str, "free")], frozen=True)
    team = make_dataclass("Team", [("users", dict[str, list[user | None]]), ("size", int, 1)])

    for kind, lacking, whole in [
        (user, b"{}", b'{"plan":"free"}'),
        (tuple[user, int], b"[{},1]", b'[{"plan":"free"},1]'),
        (team, b'{"users":{"a":[{},null]}}', b'{"users":{"a":[{"plan":"free"},null]},"size":1}'),
    ]:
        assert stored(kind, msgspec.json.decode(lacking, type=kind)) == whole


@pytest.mark.parametrize("frozen", [False, True])
def test_default_of_a_field_that_init_does_not_assign_is_stored(frozen) -> None:
    kind = make_dataclass("User", [("visits", int, field(default=1, init=False))], frozen=frozen)

    assert stored(kind, kind()) == stored(kind, msgspec.json.decode(b"{}", type=kind)) == b'{"visits":1}'


def test_default_that_readers_would_refuse_stays_out_of_a_record_that_lacked_it() -> None:
    kind = make_dataclass("User", [("age", int, None), ("score", float, float("inf")), ("tag", Any, len)])

    assert stored(kind, msgspec.json.decode(b"{}", type=kind)) == b"{}"
