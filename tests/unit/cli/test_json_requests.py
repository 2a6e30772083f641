"""Tests of a storage engine's requests and results as JSON."""

import json
import math
import re
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, Flag
from typing import Literal, NamedTuple, TypedDict

import attrs
import msgspec
import pytest

from aegis_replication.cli.json_requests import decode_request, joined_batch, json_value
from aegis_replication.errors import InvalidArgument
from aegis_replication.storage_engine import Command, ShardKey


@dataclass
class Point:
    x: float = 0.0


class Style(msgspec.Struct, rename="camel"):
    line_width: int = 1


class Draw(Command[None], frozen=True, tag=1, rename="camel"):
    layer_name: str
    points: list[Point] = msgspec.field(default_factory=list)
    styles: dict[int, Style] = msgspec.field(default_factory=dict)
    image: bytes = b""
    price: Decimal = Decimal(0)

    def __post_init__(self):
        if not self.layer_name:
            raise LookupError("the layer needs a name")


class Steps(Command[None], frozen=True, tag=2):
    steps: "tuple[Draw | Steps, ...]"


class Drawings(Command[None], frozen=True, tag=3, rename="camel"):
    named_steps: list[tuple[ShardKey[str], Draw | Steps]]
    labels: frozenset[str] = frozenset({"shared"})
    limit: float = math.inf


def test_fields_get_their_declared_types():
    text = '{"image": "/w==", "layerName": "a", "styles": {"7": {"lineWidth": 2}}, "price": 0.10}'

    assert decode_request(Draw, text) == Draw("a", [], {7: Style(2)}, b"\xff", Decimal("0.10"))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("{}", "missing required field `layerName`"),
        ('{"layerName": 1}', "`$.layerName`"),
        ('{"layer": "a"}', "unknown field `layer`"),
        ('{"layerName": "a", "points": [{"y": 1}]}', "`y` - at `$.points[0]`"),
        ('{"layerName": "a", "styles": {"7": {"width": 1}}}', "`width` - at `$.styles.7`"),
        ('{"layerName": "a", "points": [{"x": NaN}]}', "JSON has no NaN"),
        ('{"layerName": ""}', "the layer needs a name"),
        (r'{"layerName": "\ud800"}', "half a surrogate pair"),
        ("{layerName: a}", "line 1 column 2"),
        ('["a"]', "Expected `object`"),
    ],
)
def test_wrong_json_is_refused_with_its_cause(text, cause):
    with pytest.raises(InvalidArgument, match=re.escape(cause)):
        decode_request(Draw, text)


def test_json_is_never_passed_on_as_raw_msgpack():
    class Store(Command[None], frozen=True):
        body: msgspec.Raw

    with pytest.raises(InvalidArgument, match=r"\$\.body"):
        decode_request(Store, '{"body": 1}')


def test_floats_without_a_json_number_become_strings():
    assert json_value([Point(math.nan), (-math.inf, None)]) == [{"x": "NaN"}, ["-Infinity", None]]


@pytest.mark.parametrize("count", [1, 3])
def test_joined_parts_decode_to_one_request_with_all_items(count):
    steps = (Draw("a", [Point(1.5)], image=b"\xff"), Steps((Draw("b"),)), Draw("c"))[:count]

    text = json.dumps(joined_batch([Drawings([("name", step)]) for step in steps]))

    assert decode_request(Drawings, text) == Drawings([("name", step) for step in steps])


def test_a_repeated_name_is_refused():
    with pytest.raises(InvalidArgument, match="the name '7' twice"):
        decode_request(Draw, '{"layerName": "a", "styles": {"7": {}, "7": {}}}')


Priority = Enum("Priority", ["LOW", "HIGH"])
Access = Flag("Access", ["READ", "WRITE"])


class Order(Command[None], frozen=True, tag=4):
    priority: Priority = Priority.LOW
    access: Access = Access.READ
    note: Literal["urgent", None] = None


@attrs.frozen
class Line:
    quantity: int = 1


@attrs.define
class Stock:
    counts: dict[str, int]

    def __attrs_post_init__(self):
        self.counts = {name: count for name, count in self.counts.items() if count}


class Row(msgspec.Struct, array_like=True):
    line: Line


class TaggedRow(Row, tag=1):
    pass


class WideRow(Row, tag=2):
    width: int


class Pair(NamedTuple):
    line: Line


class Fields(TypedDict):
    line: Line


def decode_field(hint, text):
    kind = msgspec.defstruct("Request", [("field", hint)], bases=(Command,))
    return decode_request(kind, f'{{"field": {text}}}').field


@pytest.mark.parametrize(
    ("hint", "text", "value"),
    [
        (Order, "{}", Order()),
        (set[Order], '[{"priority": 2, "access": 3}]', {Order(Priority.HIGH, Access.READ | Access.WRITE)}),
        (dict[Priority, Order | None], '{"2": {}}', {Priority.HIGH: Order()}),
        (Line, '{"quantity": 40}', Line(40)),
        (Stock, '{"counts": {"tea": 0}}', Stock({})),
        (TaggedRow | WideRow, "[2, {}, 7]", WideRow(Line(), 7)),
    ],
)
def test_a_field_gets_the_value_that_a_program_would_give(hint, text, value):
    assert decode_field(hint, text) == value


@pytest.mark.parametrize(
    ("hint", "text", "cause"),
    [
        (Line | None, '{"quantiy": 40}', "`quantiy` - at `$.field`"),
        (frozenset[Line], '[{"quantiy": 40}]', "`quantiy` - at `$.field[0]`"),
        (Pair, '[{"quantiy": 40}]', "`quantiy` - at `$.field[0]`"),
        (Fields, '{"line": {"quantiy": 40}}', "`quantiy` - at `$.field.line`"),
        (TaggedRow | WideRow, '[1, {"quantiy": 40}]', "`quantiy` - at `$.field[1]`"),
        (Row, "[{}, 7]", "at most length 1"),
        (TaggedRow | WideRow, "[1, {}, 7]", "at most length 2"),
        (dict[Decimal, int], '{"1.0": 1, "1.00": 2}', "'1.0' in two spellings"),
    ],
)
def test_json_that_would_lose_a_value_is_refused(hint, text, cause):
    with pytest.raises(InvalidArgument, match=re.escape(cause)):
        decode_field(hint, text)


def test_a_nested_request_that_refuses_its_fields_is_named_by_its_path():
    class Positive(Command[None], frozen=True):
        number: int

        def __post_init__(self):
            if self.number <= 0:
                raise ValueError("too small")

    with pytest.raises(InvalidArgument, match=re.escape("too small - at `$.field[1]`")):
        decode_field(list[Positive], '[{"number": 1}, {"number": 0}]')
