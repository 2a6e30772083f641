"""A union on which msgspec would crash the interpreter is refused where it is declared."""

from dataclasses import make_dataclass
from typing import Annotated, NamedTuple, Tuple  # noqa: UP035

import pytest
from msgspec import Meta

import aegis_replication as aegis
from aegis_replication._client.collections.codecs import json_codec
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine._requests import checked_decoder
from aegis_replication.storage_engine import Command, handles
from tests.unit.classes.test_like_plain_objects import Box


def declare_engine(hint):
    class Store(Command[None], frozen=True):
        value: hint

    class Engine(SQLiteEngine):
        kind = "unions"

        @handles(Store)
        def store(self, command):
            pass

    return checked_decoder(Store, "a request")


DECLARATIONS = {
    "engine": declare_engine,
    "collection": json_codec,
    "request": lambda hint: checked_decoder(hint, "a request"),
    "class": lambda hint: Box(hint | None, None),
}


class Pair(NamedTuple):
    number: int
    text: str


@pytest.mark.parametrize("place", DECLARATIONS)
@pytest.mark.parametrize("bounded", [Annotated[int, Meta(ge=0, title="count")], Annotated[str, Meta(max_length=4)]])
def test_union_of_a_fixed_tuple_and_a_bounded_type_is_refused(place, bounded):
    with pytest.raises(aegis.InvalidArgument, match="use a NamedTuple"):
        DECLARATIONS[place](make_dataclass("Record", [("field", bounded | tuple[int, str])]))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Annotated[int, Meta(ge=0)] | Pair, Pair(1, "a")),
        (Annotated[int, Meta(ge=0)] | tuple[int, ...], (1, 2)),
        (Annotated[int, Meta(ge=0)] | Tuple, (1, 2)),  # noqa: UP006
        (int | tuple[Annotated[int, Meta(ge=0)], str], (1, "a")),
    ],
)
def test_similar_unions_are_accepted(hint, value):
    codec = json_codec(hint)

    assert codec.decode(codec.encode(value)) == value
