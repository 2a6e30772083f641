"""The errors for a request that is too large or malformed, and for a type that msgspec doesn't support."""

from dataclasses import dataclass
from typing import Annotated, NamedTuple, NotRequired, TypedDict

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._client.own_calls import own_call
from aegis_replication._client.rpc.router import Router
from aegis_replication._values.error_places import name_place
from aegis_replication.state_machine._request_codecs import encode_request, explain_bad_call
from aegis_replication.state_machine._requests import checked_decoder
from aegis_replication.storage_engine import Command, Query, ShardKey, StorageEngine
from tests.support.marked_ledgers import LookMany, MarkedLedger, PayMany

type Tree = dict[str, Tree] | int
type Counts = Annotated[dict[str, int], "by name"]


class Line(Command[None], frozen=True):
    counts: Counts


class Other(Command[None], frozen=True):
    text: str


class Point(NamedTuple):
    x: int


class Options(TypedDict):
    points: NotRequired[dict[int, Point]]


@dataclass
class Box[T]:
    content: T


class Outer(Command[None], frozen=True):
    lines: list[Other | Line] | None = None
    pair: tuple[str, Box[Options]] | None = None


class Grow(Command[Tree], frozen=True):
    pass


class Plant(Command[None], frozen=True):
    tree: Tree


class Store(Command[None], frozen=True):
    blob: bytes


class Find(Query[None], frozen=True):
    blob: bytes


class Methods(StorageEngine):
    @aegis.command
    def add(self, line: Line) -> None:
        pass


@pytest.mark.parametrize(
    ("outer", "place"),
    [
        (Outer([Other("a"), Line({"a": 1, "b": "x", "c": "x"})]), "`Outer.lines[1].counts['b']`"),
        (Outer([Line({1: 1})]), "`key` in `Outer.lines[0].counts`"),
        (Outer([Other(1)]), "`Outer.lines[0].text`"),
        (Outer(pair=("a", Box({"points": {7: Point(1), 8: Point("x")}}))), "`Outer.pair[1].content.points[8].x`"),
        (Outer([Line({"k" * 1000: "x"})]), f"`Outer.lines[0].counts['{'k' * 59}]`"),
    ],
    ids=["value", "key", "union", "records", "long key"],
)
def test_an_error_names_fields_and_keys_at_any_depth(outer, place):
    with pytest.raises(msgspec.ValidationError) as raised:
        msgspec.msgpack.decode(encoded := msgspec.msgpack.encode(outer), type=Outer)

    assert name_place(str(raised.value), Outer, encoded, "Outer").endswith(f" - at {place}")


def test_the_error_of_a_method_names_the_field_and_the_key():
    request = Methods.add.request(Line({"b": "x"}))

    assert "at `line.counts['b']`" in explain_bad_call(encode_request(request), [type(request)], "m", "command")


async def test_commands_batches_and_queries_name_the_place():
    async with aegis.open(state_machine=MarkedLedger, timeout=30) as db:
        for send in (db.call, db.call_batch):
            with pytest.raises(aegis.InvalidArgument, match=r"at `PayMany\.amounts\['ada'\]`"):
                await send(PayMany({"ada": "x"}))
        with pytest.raises(aegis.InvalidArgument, match=r"at `LookMany\.names\[0\]`"):
            await db.query(LookMany([b"ada"]))


async def test_an_oversized_request_for_all_shards_is_not_copied_for_any(monkeypatch):
    async with aegis.open(state_machine=MarkedLedger, shards=2, timeout=30) as db:
        await db.shard_map()
        with monkeypatch.context() as patch:
            patch.setattr(Router, "new_call", lambda *_, **__: pytest.fail("a shard has taken the request"))

            for send, kind in ((db.call_all, Store), (db.query_all, Find)):
                with pytest.raises(aegis.LimitExceeded, match=rf"{kind.__name__}.*raise the setting value_bytes"):
                    await send(kind(bytes(2**21)))


def test_a_recursive_alias_is_refused_as_a_result_and_as_a_field():
    with pytest.raises(aegis.InvalidArgument, match=r"the result of Grow: .*alias that contains itself.*dataclass"):
        own_call(Grow())
    with pytest.raises(aegis.InvalidArgument, match=r"the fields: .*alias that contains itself"):
        checked_decoder(Plant, "the fields")


def test_the_refusal_of_a_type_with_a_shard_key_has_the_reason_of_msgspec():
    with pytest.raises(aegis.InvalidArgument, match="more than one dict type"):
        checked_decoder(dict[ShardKey[str], int] | dict[int, int], "the fields")
