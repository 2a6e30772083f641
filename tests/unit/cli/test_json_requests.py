"""Tests of a storage engine's requests and results as JSON."""

import json
import math
import re
from dataclasses import dataclass
from decimal import Decimal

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
