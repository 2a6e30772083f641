"""Seeded random types and values of them, for the tests that a stored value comes back equal.

The types include those that lose information: ambiguous unions, excluded fields, colliding aliases, and validators that
change a value each time. `contents` describes a value independently of the package and of the value's own `__eq__`.
"""

import dataclasses
import math
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag, IntEnum, StrEnum
from functools import cached_property
from random import Random
from types import new_class
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeAliasType, TypeVar, Union
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
from typing_extensions import TypedDict

T = TypeVar("T")


class Kind(NamedTuple):
    """An annotation, and a function that draws a value of it."""

    hint: Any
    draw: Callable[[], Any]


class Color(Enum):
    RED = "red"
    BLUE = "blue"


class Light(StrEnum):
    RED = "red"


class Wine(StrEnum):
    RED = "red"


class Level(IntEnum):
    LOW = 0
    HIGH = 7


class Access(Flag):
    READ = 1
    WRITE = 2


@dataclasses.dataclass
class Tree:
    label: str
    children: "list[Tree]"


@pydantic.dataclasses.dataclass
class Line:
    code: bytes
    quantity: int = pydantic.Field(default=1, gt=0)


class Pin(pydantic.Secret[str]):
    def _display(self) -> str:
        return "hidden"


SECRET = "hunter2"
PARIS = ZoneInfo("Europe/Paris")

_KEYS: dict[Any, list[Any]] = {
    int: [0, 7, -1, 2**53 + 1, 2**63, 10**30],
    str: ["", "007", "red", "é\0😀", "2026-01-01", "null", "**********"],
    bytes: [b"", b"red", b"\xff\0"],
    UUID: [UUID(int=7)],
    date: [date(2026, 1, 1), date.min],
    Color: [*Color],
    Level: [*Level],
    Decimal: [Decimal(7), Decimal("0.10"), Decimal("1E+30")],
    tuple[int, str]: [(1, "a,b")],
}
_LEAVES: dict[Any, list[Any]] = _KEYS | {
    bool: [False, True],
    float: [0.0, -0.0, 0.1, 7, 1e300, 5e-324, math.nan, math.inf],
    bytearray: [bytearray(b"a")],
    datetime: [
        datetime(2026, 1, 1, 0, 30, 0, 1),
        datetime(2026, 1, 1, 0, 30, tzinfo=timezone(timedelta(hours=2))),
        datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=PARIS),  # occurs twice
        datetime(1900, 1, 1, tzinfo=PARIS),  # the offset has seconds
        datetime(9999, 12, 30, 23, 59, 59, 999_999, tzinfo=UTC),
    ],
    time: [time(1, 2, 3, 4), time(1, tzinfo=UTC)],
    timedelta: [timedelta(0), timedelta(days=-400, microseconds=1), timedelta.max],
    Light: [*Light],
    Wine: [*Wine],
    Access: [Access.READ, Access.READ | Access.WRITE, Access(0)],
    Literal["red", 7, None]: ["red", 7, None],
    NewType("UserId", int): [7],
    # In a list, because msgspec 0.23 crashes the interpreter for a union of a constrained type and a fixed tuple.
    list[Annotated[int, msgspec.Meta(ge=0), "a note"]]: [[0, 7]],
}
_OPEN_LEAVES: dict[Any, list[Any]] = {
    Any: [None, 7, "007", {"a": [1.5]}, (1, 2), {1: 2}, b"red", Decimal(7), date(2026, 1, 1), Tree("a", [])],
    Tree: [Tree("a", [Tree("b", [])])],
    pydantic.PositiveInt: [7],
    Annotated[list[Tree], pydantic.Field(max_length=2)]: [[Tree("a", [])]],
    Line: [Line(b"red", quantity=7)],
    pydantic.SecretStr: [pydantic.SecretStr(SECRET)],
    Pin: [Pin(SECRET)],
}


class Kinds:
    """Draws types from a seed. With `is_open=False`, they use neither pydantic, `Any` nor recursion.

    With `is_idempotent`, a second run of a `__post_init__` changes nothing.
    """

    def __init__(self, seed: int, *, is_open: bool = True, is_idempotent: bool = False) -> None:
        self._random, self._is_open, self._count = Random(seed), is_open, 0
        self._is_idempotent = is_idempotent

    def draw(self, depth: int = 3) -> Kind:
        """Return a type that nests at most `depth` levels deep."""
        if depth == 0 or self._chance(0.2):
            return self._leaf(_OPEN_LEAVES if self._is_open and self._chance(0.15) else _LEAVES)
        return self._random.choice([self._container, self._union, self._record, self._record])(depth - 1)

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _name(self) -> str:
        self._count += 1
        return f"Class{self._count}"

    def _leaf(self, table: dict[Any, list[Any]]) -> Kind:
        hint = self._random.choice([*table])
        return Kind(hint, lambda: self._random.choice(table[hint]))

    def _container(self, depth: int) -> Kind:
        item, key = self.draw(depth), self._leaf(_KEYS if self._chance(0.5) else {str: _KEYS[str]})

        def some(kind: Kind) -> list[Any]:
            return [kind.draw() for _ in range(self._random.randrange(3))]

        return self._random.choice(
            [
                Kind(list[item.hint], lambda: some(item)),
                Kind(tuple[item.hint, ...], lambda: tuple(some(item))),
                Kind(tuple[key.hint, item.hint], lambda: (key.draw(), item.draw())),
                Kind(dict[key.hint, item.hint], lambda: {each: item.draw() for each in some(key)}),
                Kind(set[key.hint], lambda: set(some(key))),
                Kind(frozenset[key.hint], lambda: frozenset(some(key))),
                Kind(TypeAliasType(self._name(), item.hint), item.draw),
            ]
        )

    def _union(self, depth: int) -> Kind:
        if self._chance(0.3):  # two classes with the same fields
            fields, family = self._fields(depth), self._family()
            members = [self._class(family, fields), self._class(family, fields)]
        else:
            members = [self.draw(depth), self.draw(depth) if self._chance(0.6) else Kind(None, lambda: None)]
        return Kind(Union[members[0].hint, members[1].hint], lambda: self._random.choice(members).draw())  # noqa: UP007

    def _record(self, depth: int) -> Kind:
        return self._class(self._family(), self._fields(depth))

    def _fields(self, depth: int) -> dict[str, Kind]:
        return {name: self.draw(depth) for name in "abc"[: self._random.randint(1, 3)]}

    def _family(self) -> Callable[[dict[str, Any]], Any]:
        families = [self._dataclass, self._dataclass, self._struct, self._struct, self._attrs, self._generic]
        families += [lambda hints: NamedTuple(self._name(), [*hints.items()])]
        families += [lambda hints: TypedDict(self._name(), hints)]
        return self._random.choice(families + [self._model] * 6 * self._is_open)

    def _class(self, family: Callable[[dict[str, Any]], Any], fields: dict[str, Kind]) -> Kind:
        hint = family({name: kind.hint for name, kind in fields.items()})

        def draw() -> Any:
            values = {name: kind.draw() for name, kind in fields.items()}
            if not hasattr(hint, "model_construct"):
                return hint(**values)
            model = hint.model_construct()
            vars(model).update(values, note=self._random.choice(["", SECRET]))
            if model.model_extra is not None:
                model.model_extra["more"] = self._random.choice([7, (7,)])
            model._cache = 7
            assert model.cached == 7
            return model

        return Kind(hint, draw)

    def _methods(self, post_init: str) -> dict[str, Any]:
        """Return some of: an `__eq__` that ignores all fields, and a hook that changes `note` once or each time."""
        methods: dict[str, Any] = {"__module__": __name__}
        if self._chance(0.15):
            methods["__eq__"] = lambda self, other: type(self) is type(other)
        if self._chance(0.25):
            change = self._change()
            methods[post_init] = lambda self: setattr(self, "note", change(self.note))
        return methods

    def _change(self) -> Callable[[str], str]:
        return self._random.choice([str.lower, str.title if self._is_idempotent else lambda text: text + "#"])

    def _dataclass(self, hints: dict[str, Any]) -> Any:
        more = [("note", str, SECRET), ("tags", list[int], dataclasses.field(default_factory=list))]
        options = {"eq": self._chance(0.7), "slots": self._chance(0.3), "namespace": self._methods("__post_init__")}
        cls = dataclasses.make_dataclass(self._name(), [*hints.items(), *more], **options)
        cls.__module__ = __name__
        return cls

    def _struct(self, hints: dict[str, Any]) -> Any:
        options = {name: self._chance(0.5) for name in ("tag", "array_like", "omit_defaults", "eq")}
        return msgspec.defstruct(
            self._name(),
            [*hints.items(), ("note", str, SECRET)],
            rename=self._random.choice([None, "upper", {"a": "note", "note": "a"}]),
            namespace=self._methods("__post_init__"),
            **options,
        )

    def _attrs(self, hints: dict[str, Any]) -> Any:
        body = {"__annotations__": hints | {"note": str}, "note": SECRET} | self._methods("__attrs_post_init__")
        return attrs.define(type(self._name(), (), body), slots=self._chance(0.5))

    def _generic(self, hints: dict[str, Any]) -> Any:
        is_struct = self._chance(0.5)
        body = {"__annotations__": hints | {"a": T}, "__module__": __name__}
        bases = (msgspec.Struct, Generic[T]) if is_struct else (Generic[T],)
        cls = new_class(self._name(), bases, exec_body=lambda namespace: namespace.update(body))
        return (cls if is_struct else dataclasses.dataclass(cls))[hints["a"]]

    def _model(self, hints: dict[str, Any]) -> Any:
        notes = [{}, {}, {"exclude": True}, {"serialization_alias": "shown"}, {"validation_alias": "given"}]
        first, note = {}, self._random.choice(notes)
        if self._chance(0.3):
            first, note = {"alias": self._random.choice(["_a", "note"])}, {"alias": "a"}
        change = [pydantic.AfterValidator(self._change())] if self._chance(0.25) else []
        body = self._methods("unused") | {
            "__annotations__": hints | {"note": Annotated[(str, "a note", *change)]},
            "a": pydantic.Field(**first),
            "note": pydantic.Field(default="", **note),
            "_cache": pydantic.PrivateAttr(default=0),
            "cached": cached_property(lambda _: 7),
            "computed": pydantic.computed_field(property(lambda _: 7), return_type=int),
            "model_config": {
                "extra": self._random.choice(["ignore", "allow", "forbid"]),
                "strict": self._chance(0.2),
                "arbitrary_types_allowed": True,
            },
        }
        if self._chance(0.2):
            body["__init__"] = lambda self, **values: pydantic.BaseModel.__init__(self, **values)
        return type(self._name(), (pydantic.BaseModel,), body)


def contents(value: Any, leaf: Callable[[Any], Any]) -> Any:
    """Return the classes and fields of `value` as plain data that `==` compares. `leaf` converts each other value."""
    cls = type(value)
    if isinstance(value, pydantic.BaseModel):
        return cls, contents({name: vars(value)[name] for name in cls.model_fields} | (value.model_extra or {}), leaf)
    if dataclasses.is_dataclass(cls) or attrs.has(cls) or isinstance(value, msgspec.Struct):
        return cls, [contents(getattr(value, name), leaf) for name in cls.__match_args__]
    if isinstance(value, dict):
        return {key: contents(each, leaf) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(contents(each, leaf) for each in value)
    return leaf(value)
