"""A value whose `__post_init__` or similar hook runs again at the receiver arrives equal, or is refused."""

from dataclasses import dataclass, field, make_dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from itertools import count
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID

import attrs
import msgspec
import pytest
from pydantic import BaseModel

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine._request_codecs import encode_request, request_encoder, result_encoder
from aegis_replication.state_machine.commands import encode_query
from aegis_replication.storage_engine import Command
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, request_for, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

numbers = count()


@dataclass(frozen=True)
class Ticket:
    number: int = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "number", next(numbers))


@attrs.define
class Receipt:
    number: int = 0

    def __attrs_post_init__(self):
        self.number = next(numbers)


class Price(msgspec.Struct, array_like=True):
    cents: int

    def __post_init__(self):
        self.cents *= 100


@dataclass
class Doubled:
    size: int

    @property
    def size(self):
        return self._size

    @size.setter
    def size(self, size):
        self._size = 2 * size


@dataclass
class Order:
    prices: list[int]
    total: int = 0

    def __post_init__(self):
        self.total = sum(self.prices)


@dataclass
class Visit:
    at: datetime
    day: date = field(init=False)

    def __post_init__(self):
        self.day = self.at.date()


class Counter(BaseModel):
    value: int = 0


@dataclass
class Counting:
    counter: Counter

    def __post_init__(self):
        self.counter.value += 1


@dataclass
class Filling:
    counter: Counter | None = None

    def __post_init__(self):
        self.counter = self.counter or Counter()


class Pair(NamedTuple):
    name: str
    ticket: Ticket


class Named(TypedDict):
    ticket: Ticket


@dataclass
class Box[T]:
    content: T


def assigned(record, **fields):
    vars(record).update(fields)
    return record


def send_argument(declared, value):
    return encode_request(msgspec.defstruct("Send", [("value", declared)], bases=(Command,))(value))


def send_result_of_query(declared, value):
    return result_encoder(request_for(declared))(value)


def send_result_of_command(declared, value):
    return result_encoder(request_for(declared), must_fit=True)(value)


each_way = pytest.mark.parametrize("send", [send_argument, send_result_of_query, send_result_of_command])

CHANGED = {
    "dataclass": (Ticket, Ticket(), "number"),
    "attrs": (Receipt, Receipt(), "number"),
    "struct": (Price, Price(1), "cents"),
    "setter": (Doubled, Doubled(1), "size"),
    "later assignment": (Order, assigned(Order([5, 5]), total=9), "total"),
    "time zone": (Visit, Visit(datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=2)))), "day"),
    "model within": (Counting, Counting(Counter()), "counter.value"),
    "new model within": (Filling, assigned(Filling(), counter=None), "counter"),
    "containers": (dict[str, list[Ticket | None]], {"a": (None, Ticket())}, r"\[1\].number"),
    "set": (frozenset[Ticket], frozenset({Ticket()}), "number"),
    "key": (dict[Ticket, int], {Ticket(): 1}, "number"),
    "named tuple": (Pair, Pair("a", Ticket()), "ticket.number"),
    "typed dict": (Named, {"ticket": Ticket()}, "number"),
    "generic": (Box[Ticket], Box(Ticket()), "content.number"),
    "dict in its place": (Ticket, {"number": -1}, "number"),
    "list in its place": (Price, [1], "cents"),
}


@each_way
@pytest.mark.parametrize(("declared", "value", "place"), CHANGED.values(), ids=CHANGED)
def test_value_that_a_hook_would_change_is_refused(send, declared, value, place):
    with pytest.raises(ValueError, match=f"__post_init__.*{place}`"):
        send(declared, value)


def checked(declared):
    """Return a dataclass with one field, whose hook changes nothing."""
    return make_dataclass("Checked", [("value", declared)], namespace={"__post_init__": lambda _: None}, eq=False)


CONVERTED = {
    "time as SQLite's text": (datetime, "2030-01-01 10:00:00"),
    "digits of a UUID": (UUID, UUID(int=7).hex),
    "float for a decimal": (Decimal, 1.1),
    "not a number": (float, float("nan")),
    "list for a set": (set[int], [9, 1, 9, 17]),
    "texts for a set of UUIDs": (set[UUID], {UUID(int=each).hex for each in range(9)}),
    "texts for keys": (dict[UUID, float], {UUID(int=7).hex: 1}),
    "anything": (Any, (Box({1, 2}), UUID(int=7), date.min)),
    "dict for a dataclass": (Order, {"prices": [1]}),
    "dict for a model": (Counter, {}),
    "model": (Counter, Counter()),
}


@each_way
@pytest.mark.parametrize(("declared", "value"), CONVERTED.values(), ids=CONVERTED)
def test_conversion_to_the_declared_type_is_no_change(send, declared, value):
    inner = checked(declared)
    outer = checked(tuple[inner, float])

    assert send(outer, outer((inner(value), 1)))  # 1 arrives as 1.0, so the bytes differ


@each_way
def test_hook_may_derive_a_field_or_change_a_lossy_one(send):
    @dataclass
    class Stamped:
        order: Order
        number: Annotated[int, aegis.Lossy] = 0

        def __post_init__(self):
            self.number = next(numbers)

    assert send(Stamped, Stamped(Order([1, 2])))


def test_hook_of_a_request_class_is_checked_too():
    class Pay(Command[None], frozen=True):
        cents: int

        def __post_init__(self):
            msgspec.structs.force_setattr(self, "cents", 100 * self.cents)

    with pytest.raises(ValueError, match=r"__post_init__.*cents"):
        encode_request(Pay(1))


def test_request_without_hooks_is_only_encoded():
    class Rename(Command[None], frozen=True):
        names: list[tuple[str, date]]

    assert request_encoder(Rename) is encode_query


class Tickets(SQLiteEngine):
    kind = "tickets"
    schema = "create table tickets (number)"

    @aegis.command
    def create(self) -> Ticket:
        self.save(ticket := Ticket())
        return ticket

    @aegis.command
    def save(self, ticket: Ticket) -> None:
        self.db.execute("insert into tickets values (?)", [ticket.number])

    @aegis.query
    def saved(self) -> int:
        return len(self.db.execute("select * from tickets").fetchall())


@in_virtual_time
async def test_call_with_a_value_that_would_change_has_no_effect():
    async with running(Tickets) as (_, db):
        tickets = db.machine(Tickets)

        with pytest.raises(aegis.InvalidArgument, match=r"Tickets.save: __post_init__.*ticket.number"):
            await tickets.save(Ticket())
        with pytest.raises(aegis.CommandFailed, match=r"UnreadableResult.*__post_init__.*nothing was changed"):
            await tickets.create()
        assert await tickets.saved() == 0
