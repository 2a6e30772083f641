"""Tests that live state behaves like state restored from a snapshot, even where equal bytes could hide a difference."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal, localcontext
from enum import Enum
from typing import Any

import msgspec
import pytest

from aegis_replication._classes.api import StateMachine, call, command, query
from aegis_replication.errors import InvalidArgument, InvalidCommand
from aegis_replication.log import FORMAT_EFFECTS, Kind, make_entry
from aegis_replication.state_machine.base import FAILED, Failure
from aegis_replication.state_machine.commands import NO_SESSION, encode_command
from tests.support import variants
from tests.support.instance_lab import EffectNode, apply_command, as_received
from tests.support.stores import Node


class Stage(Enum):
    WAITING = "waiting"
    DONE = "done"


@dataclass
class Job:
    stage: Stage = Stage.WAITING
    tags: set[str] = field(default_factory=set)
    seen: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Place:
    row: int


@dataclass
class Price:
    cents: int

    def __post_init__(self) -> None:
        if self.cents < 0:
            raise ArithmeticError("less than nothing")


class Seat(msgspec.Struct, frozen=True, eq=False):
    number: int

    def __eq__(self, other: object) -> bool:
        return self.number == other.number  # type: ignore[attr-defined]

    def __hash__(self) -> int:
        return hash(self.number)


class Queue(StateMachine):
    jobs: dict[str, Job] = {}  # noqa: RUF012 - a machine copies it
    cells: dict[tuple[float, float], int] = {}  # noqa: RUF012
    last: Job = Job()

    groups: dict[int, list[int]] = {}  # noqa: RUF012
    seats: dict[Seat, int] = {}  # noqa: RUF012

    @command
    def submit(self, job: str) -> None:
        self.jobs[job] = Job()

    @command
    def end(self, job: str, how: str) -> None:
        self.jobs[job].stage = self.last.stage = how  # type: ignore[assignment]

    @command
    def see(self, job: str, who: str) -> None:
        for each in (self.jobs[job], self.last):
            each.seen.pop(who, None)
            each.seen[who] = 1

    @command
    def claim(self, size: int) -> str:
        job = next(iter(self.jobs))
        del self.jobs[job]
        self.jobs["new"] = Job()
        if size:
            raise ValueError(f"{job} is too large")
        return job

    @command
    def start_over(self, removed: int) -> None:
        self.jobs["c"].seen["it"] = 1
        for _ in range(removed):
            self.jobs.popitem()
        self.jobs["new"] = Job()
        self.jobs.clear()
        self.jobs.popitem()

    @command
    def mark(self, x: int, y: int) -> None:
        self.cells[x, y] = 1

    @command
    def mark_nowhere(self, replaces_dict: bool) -> None:
        if replaces_dict:
            self.cells = {}
        self.cells[float("nan"), 0.0] = 1

    @command
    def sort(self, number: int, wrong: str = "") -> None:
        self.groups[number % 2 == 1].append(number)
        self.groups.pop(False)
        if wrong:
            raise ValueError(wrong)

    @command
    def forget_seat(self, number: int) -> bool:
        self.seats[Seat(number)] = 1
        self.seats[Seat(number)] += 1
        del self.seats[Seat(number)]
        return Seat(number) not in self.seats

    @query
    def seated(self) -> int:
        return len(self.seats)

    @command
    def group(self, number: int) -> None:
        self.groups[number] = []

    @command
    def third(self) -> Decimal:
        return Decimal(1) / 3

    @command
    def places(self) -> dict[Place, int]:
        return {Place(1): 2}

    @command
    def pay(self, price: Price) -> int:
        return price.cents

    @query
    def numbers(self) -> dict[int, list[int]]:
        return self.groups

    @command
    def fail(self, how: str) -> None:
        self.jobs.clear()
        raise _FAILURES[how]

    @query
    def done(self) -> list[str]:
        return [job for job, held in self.jobs.items() if held.stage is Stage.DONE]

    @query
    def waiting(self) -> list[str]:
        return list(self.jobs)

    @query
    def look(self) -> list[str]:
        return [*self.jobs["a"].seen, *self.last.seen]

    @query
    def stumble(self) -> None:
        raise _FAILURES["mute"]


class Mute(Exception):
    def __str__(self) -> str:
        return str(self.args[7])


class Own(BaseException):
    """An unusual exception type that a program may define."""


_FAILURES: dict[str, BaseException] = {
    "mute": Mute(), "cancelled": asyncio.CancelledError(), "own": Own("x"), "exit": GeneratorExit()
}  # fmt: skip


@pytest.fixture
def node(new_node: type[Node]) -> Node:
    node = new_node(Queue)
    for job in ("a", "b", "c"):
        node(Queue.submit, job)
    return node


def again(node: Node) -> Node:
    """Return the same replica, restarted from its snapshot."""
    other = type(node)(Queue)
    other.machine.restore(list(node.machine.freeze()))
    other.index = node.index
    return other


@pytest.mark.long
def test_string_assigned_to_enum_field_leaves_the_state_that_a_restart_finds(node: Node) -> None:
    """The second command leaves the bytes unchanged, but stores a string where a snapshot restores an enum member."""
    node(Queue.end, "a", "done")
    node(Queue.end, "a", "done")

    assert node.ask(Queue.done) == again(node).ask(Queue.done)


def test_dict_next_to_set_keeps_its_order_after_restart(node: Node) -> None:
    for who in ("zoe", "bob", "ann", "bob"):
        node(Queue.see, "a", who)

    assert node.ask(Queue.look) == again(node).ask(Queue.look)


def test_logged_call_rejects_a_dict_key_that_would_change_type_on_restore() -> None:
    result: Any = Node(Queue)(Queue.mark, 1, 2)

    assert result == Failure(FAILED, ["TypeError", "Queue.cells[(1, 2)]: this key would come back as (1.0, 2.0)"])


@variants.quick("effects-True")
@pytest.mark.parametrize("replaces_dict", [False, True])
def test_nan_key_fails_the_command(node: Node, replaces_dict: bool) -> None:
    assert "a NaN isn't" in node(Queue.mark_nowhere, replaces_dict).detail[1]


@variants.quick("effects")
def test_key_order_after_rolled_back_removal_survives_restart(node: Node) -> None:
    node(Queue.claim, 1)
    after_failure = node.ask(Queue.waiting)
    claimed = node(Queue.claim, 0), node(Queue.claim, 1), node(Queue.claim, 0)

    assert (after_failure, claimed[0], claimed[2]) in (
        (["a", "b", "c"], "a", "b"),
        (["b", "c", "a"], "b", "a"),  # as logged calls of an earlier release have left it
    )
    assert node.ask(Queue.waiting) == again(node).ask(Queue.waiting)


def test_rollback_restores_items_removed_from_the_end(node: Node) -> None:
    assert node(Queue.start_over, 2).status == FAILED
    assert node.ask(Queue.waiting) == ["a", "b", "c"]
    assert node(Queue.start_over, 3).status == FAILED
    assert node.ask(Queue.waiting) == ["a", "b", "c"]


@variants.quick("effects-cancelled")
@pytest.mark.parametrize("how", _FAILURES)
def test_exception_fails_the_command_without_stopping_the_node(node: Node, how: str) -> None:
    result: Any = node(Queue.fail, how)

    assert result.status == FAILED
    assert node.ask(Queue.waiting) == ["a", "b", "c"]
    assert type(node.ask(Queue.stumble)) is Failure


def test_rollback_keeps_original_key_when_accessed_by_equal_key(node: Node) -> None:
    """True == 1, but a snapshot can't store True as an int key. A rollback that inserted it would stop every node."""
    for number in (0, 1):
        node(Queue.group, number)

    assert node(Queue.sort, 3, "no").detail == ["ValueError", "no"]
    assert node(Queue.sort, 3) is None
    assert node.ask(Queue.numbers) == again(node).ask(Queue.numbers) == {1: [3]}
    assert [type(key) for key in node.ask(Queue.numbers)] == [int]


def test_key_comparable_only_with_its_own_type_can_be_removed(node: Node) -> None:
    assert node(Queue.forget_seat, 3) is True
    assert node.ask(Queue.seated) == 0


def test_command_ignores_callers_decimal_context(node: Node) -> None:
    with localcontext() as context:
        context.prec = 3
        found = node(Queue.third)

    assert found == again(node)(Queue.third)


def test_cached_result_that_needs_typed_decoding_survives_snapshot(node: Node) -> None:
    session = b"s" * 16
    logged, format = (
        (node.effect(Queue.places), FORMAT_EFFECTS) if type(node) is EffectNode else (call(Queue.places), 1)
    )
    apply_command(node.machine, None, 1, format, (session, 0, 0))
    first = apply_command(node.machine, logged, 1, format, (session, 1, 0))

    second = apply_command(again(node).machine, logged, 1, format, (session, 1, 0))

    assert as_received(Queue.places, second) == {Place(1): 2}
    assert msgspec.msgpack.encode(first) == msgspec.msgpack.encode(second)


@variants.quick("effects-5000")
@pytest.mark.parametrize("nested", [300, 600, 900, 980, 5000])
def test_deeply_nested_argument_is_either_rejected_or_applied(node: Node, nested: int) -> None:
    """Both `check` and `apply` skip unknown fields recursively, but they start from different stack depths."""
    price = msgspec.msgpack.encode({"cents": 5, "more": 0})[:-1] + nested * b"\x91" + b"\x00"
    body = encode_command(NO_SESSION, 0, 0, call(Queue.pay, Price(5)))
    wanted = body.replace(msgspec.msgpack.encode({"cents": 5}), price)
    assert wanted != body

    try:
        node.machine.check(wanted)
    except InvalidCommand:
        return
    entry = make_entry(1, 1, node.index + 1, Kind.COMMANDS, node.machine.join([wanted]), count=1, stamp=1)
    assert below(60, lambda: node.machine.apply(entry)) == [5]


def below(depth: int, run: Callable[[], Any]) -> Any:
    return run() if not depth else below(depth - 1, run)


@variants.quick("effects")
def test_check_rejects_argument_that_fails_its_own_validation(node: Node) -> None:
    body = encode_command(NO_SESSION, 0, 0, call(Queue.pay, Price(5)))
    wrong = body.replace(msgspec.msgpack.encode({"cents": 5}), msgspec.msgpack.encode({"cents": -5}))

    with pytest.raises(InvalidCommand, match="less than nothing"):
        node.machine.check(wrong)


def test_unannotated_mutable_class_attribute_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match=r"Log\.lines has the type list, and no snapshot would hold it"):

        class Log(StateMachine):
            lines = []  # noqa: RUF012


def test_keyboard_interrupt_propagates_out_of_a_command(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(_FAILURES, "stop", KeyboardInterrupt())

    with pytest.raises(KeyboardInterrupt):
        node(Queue.fail, "stop")
