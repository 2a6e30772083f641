"""A command takes effect only if its caller can read its result. SQLite's 1 and 0 count as True and False."""

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pytest
from pydantic import BaseModel

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine import _request_codecs
from aegis_replication.state_machine._request_codecs import plain_result_test, result_encoder, result_reader
from aegis_replication.state_machine._requests import result_decoder
from aegis_replication.state_machine.commands import encode_query
from aegis_replication.storage_engine import ShardKey
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, request_for, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


class Task(msgspec.Struct, rename="camel"):
    number: int
    is_done: bool
    parts: list["Task"] = []


class Flag(msgspec.Struct, array_like=True, tag=True):
    value: bool


class Count(msgspec.Struct, array_like=True, tag=True):
    value: int


class Lamp(msgspec.Struct, tag=True):
    value: bool


class Meter(msgspec.Struct, tag=True):
    value: int


@dataclass
class Note:
    is_read: bool | None


class Row(NamedTuple):
    number: int
    is_done: bool


class Options(TypedDict):
    is_on: bool


class Level(IntEnum):
    LOW = 1


class Item(BaseModel):
    name: str


@dataclass
class Positive:
    number: int

    def __post_init__(self):
        assert self.number > 0, "it isn't positive"


BOOLEANS = {
    "alone": (bool, 1, True),
    "optional": (list[bool | None], [0, None, 1], [False, None, True]),
    "tuple": (tuple[int, bool], (1, 1), (1, True)),
    "set": (frozenset[bool], {0}, frozenset({False})),
    "dict": (dict[tuple[bool, int], bool], {(1, 1): 0}, {(True, 1): False}),
    "annotated": (Annotated[bool, msgspec.Meta(title="t")], 0, False),
    "literal": (Literal[True], 1, True),
    "struct": (Task, Task(1, 1, [Task(0, 0)]), Task(1, True, [Task(0, False)])),
    "arrays by tag": (list[Flag | Count], [Flag(1), Count(1)], [Flag(True), Count(1)]),
    "maps by tag": (list[Lamp | Meter], [Lamp(1), Meter(1)], [Lamp(True), Meter(1)]),
    "dataclass": (Note, Note(1), Note(True)),
    "named tuple": (list[Row], [(1, 1)], [Row(1, True)]),
    "typed dict": (Options, {"is_on": 0}, {"is_on": False}),
    "beside numbers": (tuple[bool, bool | int, bool | Level], (1, 1, 1), (True, 1, Level.LOW)),
    "beside a model": (tuple[Item, bool, Note], ({"name": "a"}, 1, Note(0)), (Item(name="a"), True, Note(False))),
}


@pytest.mark.parametrize(("declared", "returned", "expected"), BOOLEANS.values(), ids=BOOLEANS)
def test_node_sends_true_and_false_for_a_commands_1_and_0(declared, returned, expected):
    """So a client that converts nothing can read it."""
    kind = request_for(declared)

    sent = encode_query(result_encoder(kind, must_fit=True)(returned))

    assert repr(result_decoder(kind).decode(sent)) == repr(expected)


@pytest.mark.parametrize(("declared", "returned", "expected"), BOOLEANS.values(), ids=BOOLEANS)
def test_client_reads_true_and_false_from_a_node_that_sends_1_and_0(declared, returned, expected):
    kind = request_for(declared)
    encode = result_encoder(kind) or (lambda result: result)

    assert repr(result_reader(kind)(encode_query(encode(returned)))) == repr(expected)


def circular():
    (found := []).append(found)
    return found


MISFITS = {
    "other number": (bool, 2, "Expected `bool`, got `int`"),
    "float for bool": (bool, 1.0, "Expected `bool`, got `float`"),
    "text for bool": (list[bool], [1, "1"], r"Expected `bool`, got `str` - at `\$\[1\]`"),
    "text for int": (tuple[bool, int], (1, "7"), "Expected `int`, got `str`"),
    "longer tuple": (tuple[bool], (1, 1), "Expected `array` of length 1"),
    "missing": (int, None, "Expected `int`, got `(null|None)`"),
    "undeclared": (None, 1, "Expected `(null|None)`, got `int`"),
    "bool for int": (int, True, "Expected `int`, got `bool`"),
    "bound": (Annotated[int, msgspec.Meta(ge=0)], -1, "Expected `int` >= 0"),
    "huge number": (int, 2**64, "can't serialize ints"),
    "half a surrogate pair": (str, "\ud800", "surrogates not allowed"),
    "hook": (Positive, {"number": 0}, "AssertionError: it isn't positive"),
    "object": (Any, object(), "return plain values"),
    "circular": (Any, circular(), "it contains itself"),
}


@pytest.mark.parametrize(("declared", "returned", "reason"), MISFITS.values(), ids=MISFITS)
def test_result_that_does_not_fit_is_refused(declared, returned, reason):
    kind = request_for(declared)

    assert not plain_result_test(kind)(returned)
    with pytest.raises((TypeError, ValueError, OverflowError), match=reason):
        result_encoder(kind, must_fit=True)(returned)


def test_result_above_the_limit_is_refused(monkeypatch):
    monkeypatch.setattr(_request_codecs, "RESULT_BYTES_MAX", 100)
    kind = request_for(str)

    assert not plain_result_test(kind)("a" * 100)
    with pytest.raises(ValueError, match="it has 102 bytes, and the limit is 100"):
        result_encoder(kind, must_fit=True)("a" * 100)


@pytest.mark.parametrize(
    ("declared", "returned"),
    [(None, None), (int, 7), (int | None, None), (str, "tea"), (bool, True), (float, 0.5), (Any, 7)],
)
def test_plain_result_of_its_declared_type_is_not_decoded_by_the_node(declared, returned):
    assert plain_result_test(request_for(declared))(returned)


def test_result_of_a_query_is_not_decoded_by_the_node():
    assert result_encoder(request_for(list[tuple[str, bool]])) is None


class Tasks(SQLiteEngine):
    kind = "tasks"
    schema = "create table tasks (name text, done)"
    with_shards = {"shard_by": {"tasks": "name"}}  # noqa: RUF012

    @aegis.command
    def add(self, name: ShardKey[str], done: Any) -> bool:
        return self.db.execute("insert into tasks values (?, ?) returning done", [name, done]).fetchone()[0]

    @aegis.query
    def states(self, name: ShardKey[str]) -> list[tuple[bool]]:
        return self.db.execute("select done from tasks where name = ?", [name])


@in_virtual_time
async def test_caller_gets_true_and_false_from_sqlite():
    async with running(Tasks) as (_, db):
        tasks = db.machine(Tasks)

        assert await tasks.add("tea", 1) is True
        assert await tasks.add("tea", 0) is False
        assert repr(await tasks.states("tea")) == "[(True,), (False,)]"


@in_virtual_time
async def test_command_whose_result_does_not_fit_changes_nothing():
    async with running(Tasks) as (_, db):
        with pytest.raises(aegis.CommandFailed, match=r"Tasks.add: Expected `bool`, got `str`.*nothing was changed"):
            await db.machine(Tasks).add("tea", "yes")

        assert await db.machine(Tasks).states("tea") == []


@in_virtual_time
async def test_transaction_with_a_result_that_does_not_fit_changes_nothing():
    async with running(Tasks, shards=2) as (_, db):
        tx = await aegis.TransactionCoordinator(db).begin()
        for name in "abcdefgh":
            await tx.execute(Tasks.add.request(name, "yes" if name == "h" else 1))

        with pytest.raises(aegis.CommandFailed, match="UnreadableResult"):
            await tx.commit()
        assert [await db.machine(Tasks).states(name) for name in "abcdefgh"] == [[]] * 8
