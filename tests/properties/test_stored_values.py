"""A value of a random type comes back equal, or is refused when it is written.

The documented exceptions for collections, which `DOCUMENTED_CHANGES` shows:

- A time zone comes back as its offset.
- What isn't a field isn't stored: private attributes and cached properties.
- A field that is marked `Lossy` may change.

For replicated classes:

- A list, tuple or set becomes the annotated kind of collection.
- An aware datetime becomes the same instant in UTC.
"""

import math
from collections import Counter
from dataclasses import dataclass, field
from datetime import UTC, datetime, time, timedelta, timezone
from functools import cached_property
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

import aegis_replication as aegis
from aegis_replication._classes.api import call, decode_method_result
from aegis_replication._client.collections.codecs import json_codec
from aegis_replication._client.collections.schema import Schema
from aegis_replication._keys.instances.messages import CallInstance, QueryInstance
from aegis_replication.state_machine.base import Failure
from aegis_replication.state_machine.commands import encode_query
from tests.support.instance_lab import EffectLab, EffectNode, Lab, apply_command
from tests.support.stores import Node
from tests.support.typed_values import PARIS, SECRET, Kind, Kinds, contents
from tests.support.variants import long, quick

VALUES_PER_TYPE = 4


def seed_ranges(count: int) -> list[Any]:
    """Return `count` seeds for the fast tests, and eight times as many for the long ones."""
    return [range(count), *long(range(count, 9 * count))]


def comparable(leaf: Any) -> Any:
    """Return a value in a form that `==` can compare: it fails for NaN, and for local times that occur twice."""
    if isinstance(leaf, datetime) and leaf.tzinfo:
        return leaf.astimezone(UTC)
    return "NaN" if leaf != leaf else leaf


# --- collections ---


def survives_unchecked(hint: Any, value: Any) -> bool:
    """Return whether `value` would come back equal if the collection stored it without any check."""
    codec: Any = json_codec(hint)
    try:
        return contents(codec.decode(codec.dump(value, by_alias=False)), comparable) == contents(value, comparable)
    except Exception:
        return False


@pytest.mark.parametrize("seeds", seed_ranges(400))
def test_collection_round_trips_value_or_rejects_write(seeds: range) -> None:
    outcomes = Counter[str]()
    for seed in seeds:
        kind = Kinds(seed).draw()
        try:
            schema = Schema[Any]("values/", kind.hint, None)
        except aegis.InvalidArgument:
            continue
        for value in (kind.draw() for _ in range(VALUES_PER_TYPE)):
            try:
                data = schema.encode(b"key", value)
            except aegis.InvalidValue as error:
                refusal = str(error)
            else:
                assert contents(schema.decode(b"key", data), comparable) == contents(value, comparable), f"seed {seed}"
                outcomes["returned"] += 1
                continue
            outcomes["changed" if "can't be stored" in refusal else "invalid"] += 1
            assert SECRET not in refusal, f"seed {seed}"
            is_equal_of_other_class = "distinguishing tag" in refusal  # named tuples and enums
            assert is_equal_of_other_class or not survives_unchecked(kind.hint, value), f"seed {seed}: {refusal}"

    assert outcomes["returned"] > len(seeds), outcomes
    assert outcomes["changed"] > len(seeds) / 10, outcomes


@dataclass
class Animal:
    name: str


@dataclass
class Dog(Animal):
    breed: str


@dataclass
class Report:
    lossy: Annotated[Any, aegis.Lossy]
    uncompared: Any = field(compare=False)


class Session(pydantic.BaseModel):
    _socket: int = 0

    @cached_property
    def age(self) -> int:
        return 7


def used_session() -> Session:
    session = Session()
    session._socket = session.age
    return session


DOCUMENTED_CHANGES = [
    (datetime, datetime(2026, 1, 1, tzinfo=PARIS), datetime(2026, 1, 1, tzinfo=timezone(timedelta(hours=1)))),
    (Session, used_session(), Session()),
    (Report, Report((1,), [2]), Report([1], [2])),
]


@pytest.mark.parametrize(
    ("hint", "written", "why"),
    [
        (Animal, Dog("Rex", "boxer"), "Animal lacks this field of Dog"),
        (list[float | None], [math.nan], "JSON has no NaN or infinity"),
        (list[float | None], [math.inf], "JSON has no NaN or infinity"),
        (Report, Report([1], (2,)), "'uncompared'.*tuple would be read back as list"),
        (dict[str, set[time]], {"open": {time(9, tzinfo=PARIS)}}, "a time would lose its zone"),
    ],
)
def test_a_collection_refuses_what_would_be_lost(hint: Any, written: Any, why: str) -> None:
    with pytest.raises(aegis.InvalidValue, match=why):
        Schema[Any]("values/", hint, None).encode(b"key", written)


@pytest.mark.parametrize(("hint", "written", "read"), DOCUMENTED_CHANGES)
def test_a_collection_accepts_the_documented_changes(hint: Any, written: Any, read: Any) -> None:
    schema = Schema[Any]("values/", hint, None)

    found = schema.decode(b"key", schema.encode(b"key", written))

    assert (found, repr(found)) == (read, repr(read))


# --- replicated classes ---


def class_for(kind: Kind, given: list[Any]) -> Any:
    """Return a class that stores values of `kind`. `make` stores the last of `given`, as if it had computed it."""
    hint = kind.hint

    class Holder(aegis.StateMachine):
        whole: list[hint] = []  # noqa: RUF012
        by_key: dict[str, hint] = {}  # noqa: RUF012

        @aegis.command
        def take(self, value: hint) -> None:
            self.whole, self.by_key["key"] = [value], value

        @aegis.command
        def make(self) -> None:
            self.take(given[-1])

        @aegis.command
        def give(self) -> hint:
            return given[-1]

        @aegis.query
        def held(self) -> tuple[hint, hint]:
            return self.whole[0], self.by_key["key"]

    return Holder


class Single:
    """A replica of a class without instances, which replays the calls of an old log."""

    replays_calls = True

    def __init__(self, cls: Any) -> None:
        self.cls, self.node = cls, Node(cls)

    def call(self, method: Any, *arguments: Any) -> Any:
        return self.node(method, *arguments)

    def query(self, method: Any) -> Any:
        return self.node.machine.query(encode_query(call(method)))

    def restart(self) -> None:
        old, self.node = self.node, Node(self.cls)
        self.node.machine.restore(list(old.machine.freeze()))
        self.node.index = old.index


class Instances:
    """A replica with one instance of a class, which replays the calls of an old log."""

    replays_calls = True

    def __init__(self, cls: Any) -> None:
        self.cls, self.lab = cls, Lab(cls)

    def call(self, method: Any, *arguments: Any) -> Any:
        return self.lab.apply(CallInstance("Holder", b"key", encode_query(call(method, *arguments))))

    def query(self, method: Any) -> Any:
        return self.lab.machine.query(encode_query(QueryInstance("Holder", b"key", encode_query(call(method)))))

    def restart(self) -> None:
        self.lab = type(self.lab)(self.cls, pieces=self.lab.freeze())


class SingleByEffects(Single):
    """A replica of a class without instances, whose log holds effects."""

    replays_calls = False

    def __init__(self, cls: Any) -> None:
        self.cls, self.node = cls, EffectNode(cls)

    def call(self, method: Any, *arguments: Any) -> Any:
        return apply_command(self.node.machine, self.node.effect(method, *arguments))

    def restart(self) -> None:
        self.node = self.node.restarted()


class InstancesByEffects(Instances):
    """A replica with one instance of a class, whose log holds effects."""

    replays_calls = False

    def __init__(self, cls: Any) -> None:
        self.cls, self.lab = cls, EffectLab(cls)

    def call(self, method: Any, *arguments: Any) -> Any:
        return self.lab.apply(
            self.lab.leader.run(CallInstance("Holder", b"key", encode_query(call(method, *arguments))), 1)
        )


def received(method: Any, result: Any) -> Any:
    """Return the contents of a result as a client decodes it."""
    assert not isinstance(result, Failure), result
    return contents(decode_method_result(method, msgspec.msgpack.encode(result)), comparable)


@quick("InstancesByEffects-seeds0")
@pytest.mark.parametrize("seeds", seed_ranges(80))
@pytest.mark.parametrize("replica_of", [Single, Instances, SingleByEffects, InstancesByEffects])
def test_replicated_class_round_trips_value_or_rejects_call(replica_of: Any, seeds: range) -> None:
    outcomes = Counter[str]()
    for seed in seeds:
        # The releases that logged calls refused a `__post_init__` that changes an object at its second run.
        kind, given = Kinds(seed, is_open=seed % 10 == 0, is_idempotent=replica_of.replays_calls).draw(), []
        try:
            replica = replica_of(cls := class_for(kind, given))
        except aegis.InvalidArgument:
            continue
        for _ in range(VALUES_PER_TYPE):
            given.append(value := kind.draw())
            expected = contents(value, comparable)
            for method, arguments in [(cls.take, [value]), (cls.make, []), (cls.give, [])]:
                try:
                    result = replica.call(method, *arguments)
                    if isinstance(result, Failure):
                        continue
                    answer = received(method, result)
                except aegis.AegisError:
                    continue
                outcomes[method.__name__] += 1
                if method is cls.give:
                    assert answer == expected, f"seed {seed}"
                    continue
                assert received(cls.held, replica.query(cls.held)) == (expected, expected), f"seed {seed}"
                replica.restart()
                assert received(cls.held, replica.query(cls.held)) == (expected, expected), f"seed {seed}"

    assert min(outcomes[name] for name in ("take", "make", "give")) > len(seeds), outcomes


@pytest.mark.long
def test_attrs_class_is_rejected_with_its_name() -> None:
    @attrs.define
    class Point:
        x: int

    with pytest.raises(aegis.InvalidArgument, match="Point, a class of attrs: use a dataclass"):
        Single(class_for(Kind(Point, lambda: Point(1)), []))
