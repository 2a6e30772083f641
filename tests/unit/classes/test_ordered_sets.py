"""During logged calls, a set has the same order on every replica, under every PYTHONHASHSEED."""

import copy
import operator
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from aegis_replication._classes.api import StateMachine, command, query
from aegis_replication._classes.old_data.ordered_sets import OrderedKeys
from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet
from tests.support.stores import Node

NAMES = ["ada", "bob", "cyd", "dan", "eve", "fay", "gus", "hal", "ida", "jim"]


@dataclass
class Team:
    members: set[str] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Crew:
    members: frozenset[str]


class Group(msgspec.Struct, frozen=True):
    members: frozenset[str]


class Pair(NamedTuple):
    first: set[str]
    second: int


class Guests(StateMachine):
    """A replicated class with a set in every possible position."""

    names: set[str]
    rooms: dict[str, set[str]]
    team: Team | None = None
    crew: Crew
    groups: dict[int, Group]
    listed: list[set[str]]
    pair: Pair
    fixed: tuple[frozenset[str], int]
    by_members: dict[frozenset[str], int]
    numbers: set[float]
    places: set[tuple[str, int]]
    found: list[str]

    def __init__(self) -> None:
        self.names = set()
        self.rooms, self.groups, self.by_members = {}, {}, {}
        self.crew = Crew(frozenset())
        self.listed, self.found = [], []
        self.pair, self.fixed = Pair(set(), 0), (frozenset(), 0)
        self.numbers, self.places = set(), set()

    @command
    def come(self, names: list[str]) -> None:
        self.names = set(names)
        self.rooms["a"] = set(names)
        self.team = Team(set(names))
        self.crew = Crew(frozenset(names))
        self.groups[1] = Group(frozenset(names))
        self.listed = [set(names), {"z"}]
        self.pair, self.fixed = Pair(set(names), 1), (frozenset(names), 1)
        self.by_members[frozenset(names)] = 1
        self.numbers = {float("inf"), *map(float, range(20, 0, -1))}
        self.places = {(name, len(name)) for name in names}

    @command
    def leave(self, wanted: set[str], team: Team, not_these: frozenset[str] = frozenset("x")) -> list[str]:
        assert self.team is not None
        left = [
            self.names.pop(),
            self.rooms["a"].pop(),
            self.team.members.pop(),
            self.listed[0].pop(),
            self.pair.first.pop(),
            wanted.pop(),
            team.members.pop(),
        ]
        for each in (
            self.crew.members,
            self.groups[1].members,
            self.fixed[0],
            next(iter(self.by_members)),
            self.numbers,
            self.places,
            not_these,
            self.names | {"x", "y", "z"},
            {"x", "y", "z"} | self.names,
            self.names - {"ada"},
            self.names ^ {"ada", "y"},
            self.names & set(NAMES),
            self.names.copy(),
            copy.copy(self.names),
            copy.deepcopy(self.names),
            self.names.union(wanted, ["w"]),
            self.rooms.keys() | self.names,
            self.names - self.rooms.keys(),
        ):
            left.append(repr([*each]))
        left.append(str(self.names))
        self.found += [name.upper() for name in self.names]
        return left

    @query
    def look(self) -> list[str]:
        return [*self.names, *self.found]


def play(new_node: type[Node], restore: bool) -> list[Any]:
    """Return a replica's results. With `restore`, restart it from a snapshot after each command."""
    node, answers = new_node(Guests), []
    calls: list[tuple[Callable[..., Any], tuple[Any, ...]]] = [(Guests.come, (NAMES,))]
    calls += 3 * [(Guests.leave, (set(NAMES), Team(set(NAMES)), frozenset(NAMES)))]
    for function, arguments in calls:
        answers += [node(function, *arguments), node.ask(Guests.look), node.machine.digest()]
        if restore:
            other = new_node(Guests)
            other.machine.restore(list(node.machine.freeze()))
            other.index, node = node.index, other
    return answers


def test_set_order_is_stable_across_hash_seeds_and_restarts() -> None:
    program = f"import {__name__} as test; print(test.play(test.Node, False)); print(test.play(test.Node, True))"

    lines = [
        line
        for seed in "123"
        for line in subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": str(Path(__file__).parents[3])},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.splitlines()
    ]

    assert len(lines) == 6
    assert "'gus'" in lines[0]
    assert "Error" not in lines[0]
    assert set(lines) == {lines[0]}


def test_set_of_numbers_keeps_pythons_native_order() -> None:
    """Earlier releases used Python's order, and a restart replays their log."""

    class Free(StateMachine):
        numbers: set[int] = {7000, 13, 500, 2}  # noqa: RUF012
        pairs: set[tuple[int, int]] = {(9, 1), (3, 7)}  # noqa: RUF012
        groups: dict[frozenset[int], str] = {}  # noqa: RUF012

        @command
        def take(self, wanted: set[int]) -> list[list[int]]:
            self.groups[frozenset()] = ""
            self.groups[frozenset(wanted)] = ""
            self.pairs.add((1, 1))
            return [list(self.numbers), [first for first, _ in self.pairs], list(wanted)]

    def in_python(*numbers: Any) -> list[Any]:
        found: set[Any] = set()
        for number in sorted(numbers):
            found.add(number)
        return list(found)

    result = Node(Free)(Free.take, {900, 4000, 1})

    pairs = set(in_python((9, 1), (3, 7))) | {(1, 1)}
    assert result == [in_python(7000, 13, 500, 2), [first for first, _ in pairs], in_python(900, 4000, 1)]
    assert result[0] != sorted(result[0])


def test_ordered_keys_act_like_dict_keys_with_deterministic_set_operations() -> None:
    numbers, names = {70: 1, 7000: 1, 13: 1}, {"b": 1, "a": 1, "c": 1}

    assert repr(OrderedKeys(names)) == repr(names.keys())
    assert [*OrderedKeys(names)] == ["b", "a", "c"]
    assert [*reversed(OrderedKeys(names))] == ["c", "a", "b"]
    assert [*(OrderedKeys(names) - {"a"})] == [*({"d", "c", "b"} & OrderedKeys(names))] == ["b", "c"]
    assert [*(OrderedKeys(names) ^ OrderedKeys({"a": 1, "d": 1}))] == ["b", "c", "d"]
    assert [*(OrderedKeys(numbers) | {500})] == [*(numbers.keys() | {500})]


@pytest.mark.parametrize("kind", [OrderedSet, OrderedFrozenSet])
@pytest.mark.parametrize("combine", [operator.and_, operator.or_, operator.sub, operator.xor])
def test_set_combined_with_the_keys_of_a_plain_dict_stays_ordered(kind: Any, combine: Any) -> None:
    result = combine(kind(NAMES[:7]), dict.fromkeys(NAMES[3:]).keys())

    assert type(result) is kind
    assert [*result] == sorted(combine({*NAMES[:7]}, {*NAMES[3:]}))


def test_resizing_set_during_iteration_raises_runtime_error() -> None:
    members = OrderedSet("a")

    with pytest.raises(RuntimeError, match="changed size"):
        [members.discard(member) for member in members]


def test_ordered_set_behaves_like_builtin_set() -> None:
    members, frozen = OrderedSet("cab"), OrderedFrozenSet("cab")

    members.discard("b")
    members |= {"d"}

    assert isinstance(members, set)
    assert members == {"a", "c", "d"}
    assert (str(members), str(OrderedSet()), str(frozen)) == ("{'a', 'c', 'd'}", "set()", "frozenset({'a', 'b', 'c'})")
    assert {frozen: 1}[frozenset("abc")] == 1


def test_pop_returns_each_member_once_despite_interleaved_updates() -> None:
    members = OrderedSet("abcd")

    taken = [members.pop()]
    members.remove("b")
    members.update("ax")
    taken += [members.pop() for _ in range(4)]

    assert taken == ["a", "c", "d", "a", "x"]
    with pytest.raises(KeyError, match="pop from an empty set"):
        members.pop()


def test_set_of_mixed_types_has_deterministic_order() -> None:
    assert [*(OrderedSet("ba") | {2, None, 10})] == ["a", "b", 10, 2, None]
