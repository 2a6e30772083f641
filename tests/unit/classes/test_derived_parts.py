"""Tests that attributes derived in `__post_init__` refer to the values that methods get."""

import builtins
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

import aegis_replication as aegis
from aegis_replication._classes.shapes import CallCodec, StateCodec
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


@pytest.mark.parametrize("kind", [Team, TeamWithSlot, TeamError, TeamWithField])
def test_argument_whose_set_arrives_sorted_keeps_its_second_reference(kind):
    codec = CallCodec(kind)

    team = codec.normalized(kind(set("abc")))

    assert team.alias is team.admins
    assert type(team.alias) is not set


def test_argument_that_keeps_no_set_is_decoded_only_once():
    built = []

    @dataclass
    class Post:
        tags: set[str]

        def __post_init__(self):
            self.count, self.index = len(self.tags), dict.fromkeys(self.tags, self)
            built.append(self)

    post = Post({"a"})

    assert [post, CallCodec(Post).normalized(post)] == built


def test_loading_ignores_the_last_result_of_an_interactive_session(monkeypatch):
    class Array:
        def __eq__(self, other):
            raise ValueError("ambiguous")

    monkeypatch.setattr(builtins, "_", Array(), raising=False)

    assert StateCodec(Team, {}).normalized(Team({"a"})).alias == {"a"}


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


@pytest.mark.parametrize("is_nested", [False, True])
def test_sorting_in_post_init_leaves_a_stored_list_as_it_is(is_nested):
    @dataclass
    class Shelf:
        rows: list[list[Line]]

        def __post_init__(self):
            (self.rows[0] if is_nested else self.rows).sort()

    shelf = Shelf([[]])
    shelf.rows = [[Line("c"), Line("b")], [Line("a")]]

    assert StateCodec(Shelf, {}).normalized(shelf) == shelf


@pytest.mark.parametrize("is_shared", [False, True])
def test_argument_with_an_opaque_object_is_reloaded_only_if_that_holds_its_set(is_shared):
    runs = []

    @dataclass
    class Post:
        tags: set[str]

        def __post_init__(self):
            self.helper = SimpleNamespace(tags=self.tags if is_shared else None)
            runs.append(1)

    [post] = CallCodec(list[Post]).normalized([Post({"a"})])

    assert (post.helper.tags is post.tags) == is_shared
    assert len(runs) == 2 + is_shared
