"""The refusal of default factories whose results the leader doesn't log."""

from uuid import UUID, uuid4

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication.state_machine.base import CommandMachine
from aegis_replication.storage_engine import Command, handles
from tests.support.sql_engines import SqlEngine


class Label(msgspec.Struct, frozen=True):
    id: UUID = msgspec.field(default_factory=uuid4)


def engine_with(hint):
    class Attach(Command[None], frozen=True, tag=99):
        labels: hint

    class Labels(SqlEngine):
        @handles(Attach)
        def attach(self, command: Attach) -> None:
            pass

    return Labels


def machine_with(hint):
    class Attach(msgspec.Struct, array_like=True, tag=True):
        labels: hint

    class Labels(CommandMachine):
        kind, handlers = "labels", {Attach: print}
        query = freeze = restore = print

    return Labels


@pytest.mark.parametrize("make", [engine_with, machine_with])
@pytest.mark.parametrize("hint", [set[Label], list[frozenset[tuple[Label]]], dict[Label, int]])
async def test_node_refuses_a_factory_within_a_set_or_key(make, hint):
    with pytest.raises(aegis.InvalidArgument, match=r"Attach has a default_factory within a set .*\(id\)"):
        async with aegis.open(state_machine=make(hint)):
            pass


async def test_node_accepts_a_factory_within_a_value():
    async with aegis.open(state_machine=engine_with(dict[frozenset[int], Label])):
        pass
