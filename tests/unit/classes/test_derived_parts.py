"""What a `__post_init__` derives from an object's fields refers to the values that methods get."""

from dataclasses import dataclass

import pytest

import aegis_replication as aegis
from aegis_replication._classes.shapes import StateCodec
from tests.support.instance_lab import EffectNode


@dataclass
class Team:
    admins: set[str]

    def __post_init__(self):
        self.alias = self.admins


class TeamWithSlot(Team):
    __slots__ = ("alias",)


class TeamError(Team, Exception):
    pass


@dataclass
class TeamWithField(Team):
    alias: set[str] | None = None


@pytest.mark.parametrize("kind", [Team, TeamWithSlot, TeamError])
def test_second_reference_of_an_argument_is_its_ordered_set(kind):
    class Teams(aegis.StateMachine):
        count: int = 0

        @aegis.command
        def register(self, team: kind) -> str:
            team.alias.add("a")
            return "".join(team.admins)

    assert EffectNode(Teams)(Teams.register, kind(set("bcdef"))) == "abcdef"


@pytest.mark.parametrize("kind", [Team, TeamWithSlot, TeamError, TeamWithField])
def test_second_reference_of_a_stored_object_is_its_set(kind):
    [team] = StateCodec(list[kind], {}).normalized([kind({"a"})])

    assert team.alias is team.admins


@dataclass(order=True)
class Line:
    sku: str


@dataclass
class Order:
    lines: list[Line]
    parcels: dict[str, list[Line]]

    def __post_init__(self):
        self.by_sku = {}
        for lines in self.lines, *self.parcels.values():
            lines.sort()
            self.by_sku |= {line.sku: line for line in lines}


def test_index_of_a_sorted_list_refers_to_the_stored_objects():
    order = Order([], {})
    order.lines, order.parcels = [Line("b"), Line("a")], {"first": [Line("d"), Line("c")]}

    loaded = StateCodec(Order, {}).normalized(order)

    assert loaded == order
    assert all(loaded.by_sku[line.sku] is line for line in loaded.lines + loaded.parcels["first"])
