"""The commands and queries of a storage engine return their declared types through every kind of caller."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Generic, TypeVar

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.storage_engine import Command, Query, handles
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally

T = TypeVar("T")


class Double(Command["Item"], tag=3):
    item: "Item"


@dataclass
class Page(Generic[T]):
    rows: list[T]


class Echo(Query[T], tag=4):
    value: Any


class EchoPage(Echo[Page[T] | None]): ...


class EchoItems(EchoPage["Item"]): ...


class EchoNested(Echo[dict[str, tuple["Item", ...]]]): ...


class EchoDecimal(Echo[Decimal]): ...


class EchoInherited(EchoDecimal): ...


class Misdeclared(Command[str], tag=1): ...


@dataclass
class Item:
    größe: Decimal = Decimal(0)


ITEM, DOUBLED = Item(Decimal("1.10")), Item(Decimal("2.20"))
ECHOES = [EchoItems(Page([ITEM])), EchoItems(None), EchoNested({"a": (ITEM,)}), EchoInherited(Decimal(1))]


@pytest.fixture(params=[Tally, SqliteTally])
def engine(request):
    class Typed(request.param):
        @handles(Double)
        def double(self, command):
            return Item(2 * command.item.größe)

        @handles(Echo)
        def echo(self, query):
            return query.value

    return Typed


async def check_calls(call, query):
    assert await call(Double(ITEM)) == DOUBLED
    assert [await query(each) for each in ECHOES] == [each.value for each in ECHOES]
    with pytest.raises(aegis.UnreadableResult, match="return the declared type"):
        await call(Misdeclared())
    with pytest.raises(aegis.InvalidArgument, match=rf"Count is not a command: use {query.__name__}\(\)"):
        await call(Count())
    with pytest.raises(aegis.InvalidArgument, match="not a query"):
        await query(Add())
    with pytest.raises(aegis.InvalidArgument, match="Count is a class: send an instance"):
        await query(Count)
    with pytest.raises(aegis.InvalidArgument, match="Expected `bytes`, got `int`"):
        await call(Add(1))
    for generic in Echo[Decimal](Decimal(1)), EchoPage[Item](None):
        with pytest.raises(aegis.InvalidArgument, match=r"depends on a type parameter.*send a subclass"):
            await query(generic)
    assert await query(Count()) == 1


async def test_database_returns_declared_types_and_names_wrong_calls(engine):
    async with aegis.open(state_machine=engine, timeout=60) as db:
        await check_calls(db.call, db.query)


async def test_raft_node_returns_declared_types_and_names_wrong_calls(engine):
    async with aegis.RaftNode(aegis.RaftConfig("a"), state_machine=engine) as node:
        await node.wait_leader()
        await check_calls(node.propose, node.read)


def test_blocking_database_returns_declared_types(engine):
    with sync.open(state_machine=engine, timeout=60) as db:
        assert (db.call(Double(ITEM)), db.query(ECHOES[0])) == (DOUBLED, Page([ITEM]))


def test_blocking_cluster_with_shards_returns_declared_types(engine):
    with sync.LocalCluster(1, state_machine=engine, shards=2, timeout=60) as cluster:
        db = cluster.client()
        assert (db.call(Double(ITEM), key="a"), db.query(ECHOES[0], key="b")) == (DOUBLED, Page([ITEM]))


@pytest.mark.long
async def test_outcome_of_a_command_that_timed_out_cannot_be_settled():
    controls = Controls()
    async with aegis.open(state_machine=aegis.PerReplica(lambda replica: Tally(controls)), timeout=60) as db:
        await db.call(Add())
        controls.held = {"add"}
        with pytest.raises(aegis.OutcomeUnknown) as unknown:
            await db.call(Add(), timeout=0.2)
        controls.released.set()
        with pytest.raises(aegis.OutcomeUnknown, match="can't be determined"):
            await unknown.value.settle()
