"""Tests of replicated classes: commands are atomic, and queries can't change the state."""

import copy
import sys
from collections.abc import Callable
from dataclasses import field
from typing import Any, Literal

import msgspec
import pytest

from aegis_replication._base.arguments import as_builtin_value
from aegis_replication._classes.api import StateMachine, call, command
from aegis_replication._keys.instances.encoded import as_bytes
from aegis_replication._keys.instances.messages import SOLE_KEY
from aegis_replication.errors import InvalidArgument, InvalidCommand
from aegis_replication.state_machine.base import FAILED, Failure
from aegis_replication.state_machine.commands import NO_SESSION, encode_command
from tests.support import variants
from tests.support.instance_lab import EffectNode
from tests.support.stores import CHANGING, WAYS, Node, Order, Place, Store


def stored(node: Any) -> dict[str, bytes]:
    """Return the bytes of each attribute of a replica."""
    [table] = node.machine.inner.instances.tables.values()
    return {name: as_bytes(each) for name, each in table.find(SOLE_KEY)[0].values.items()}


# --- commands and queries ---


def test_commands_change_the_state_and_queries_see_it(node: Node) -> None:
    assert node(Store.add, "a", 2) == 9
    assert node.ask(Store.count, "a") == 9
    assert node.ask(Store.everything)[1] == Order("a", 3)


def test_call_supports_keyword_and_default_arguments(node: Node) -> None:
    assert call(Store.add, "x", 1) == call(Store.add, count=1, sku="x")
    assert msgspec.structs.asdict(call(Store.add, "x")) == {"sku": "x"}  # the leader adds the default


@pytest.mark.parametrize("wrong", [((), {}), (("a", 1, 2), {}), (("a",), {"many": 3})])
def test_call_rejects_arguments_that_mismatch_the_signature(wrong: tuple[tuple[Any, ...], dict[str, Any]]) -> None:
    with pytest.raises(InvalidArgument, match="add"):
        call(Store.add, *wrong[0], **wrong[1])


class Whole:
    """An integer type from a third-party library."""

    def __index__(self) -> int:
        return 7


def test_third_party_integer_is_accepted_as_int(node: Node) -> None:
    assert node(Store.add, "x", Whole()) == 7


class Label(str):
    """A string type from a third-party library, such as numpy.str_."""


def test_third_party_strings_and_booleans_become_builtin_types(node: Node) -> None:
    assert call(Store.add, Label("x"), 7) == call(Store.add, "x", 7)

    numpy = pytest.importorskip("numpy")
    assert call(Store.add, numpy.str_("x"), 7) == call(Store.add, "x", 7)
    assert [as_builtin_value(numpy.bool_(True)), as_builtin_value(numpy.bytes_(b"x"))] == [True, b"x"]
    assert type(as_builtin_value(numpy.bool_(True))) is bool


def test_validation_error_does_not_mistake_argument_text_for_a_path() -> None:
    class Colors(StateMachine):
        last: str = ""

        @command
        def pick(self, color: Literal["red"]) -> None: ...

    with pytest.raises(InvalidCommand, match=r"pick: parameter color: Invalid enum value '\$\[99\]'"):
        call(Colors.pick, "$[99]")


def test_argument_type_error_names_the_command() -> None:
    with pytest.raises(InvalidCommand, match="add: parameter sku: Expected `str`, got `int`"):
        call(Store.add, 5)
    with pytest.raises(InvalidCommand, match=r"add: .*object"):
        call(Store.add, object())
    with pytest.raises(InvalidCommand, match=r"add: .*surrogates"):
        call(Store.add, "\ud800")


def test_check_rejects_wrong_argument_types_and_unknown_commands(node: Node) -> None:
    with pytest.raises(InvalidCommand, match="str"):
        node.machine.check(encode_command(NO_SESSION, 0, 0, ["add", 5]))
    with pytest.raises(InvalidCommand):
        node.machine.check(encode_command(NO_SESSION, 0, 0, ["unknown", 1]))
    with pytest.raises(InvalidCommand):
        node.machine.check(encode_command(NO_SESSION, 0, 0, call(Store.count, "a")))


def test_clock_ms_comes_from_the_log_entry(node: Node) -> None:
    assert node(Store.when, at_ms=123_456) == (123_456, node.index)
    assert node.restarted().user.clock_ms == 123_456


@variants.quick("effects-index")
@pytest.mark.parametrize("name", ["clock_ms", "index"])
def test_command_cannot_set_the_clock_or_the_index(node: Node, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WAYS, "set", lambda store: setattr(store, name, 99))

    result = node(Store.run, "set", at_ms=5)

    assert f"Store.{name} is set from the log and is read-only" in result.detail[1]
    assert (node.user.clock_ms, node.user.index) == (5, node.index)


def test_state_attributes_can_be_inspected_on_the_class() -> None:
    assert Store.stock is vars(Store)["stock"]


def test_augmented_assignment_does_not_copy_a_dict(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def update(store: Store) -> None:
        store.stock |= {"a": 1}

    monkeypatch.setitem(WAYS, "|=", update)
    stock = node.user.stock

    node(Store.run, "|=")

    assert node.user.stock is stock
    assert node.restarted().ask(Store.count, "a") == 1


def test_a_machine_can_be_used_as_a_plain_object() -> None:
    store = Store()
    store.clock_ms = 5

    assert [store.add("a", 3), store.order("a", 1), store.count("a"), store.when()] == [3, 1, 2, (5, 0)]
    assert Store().stock == {}


def test_instances_do_not_share_mutable_defaults() -> None:
    one, other = Store(), Store()

    one.stock["a"] = 1

    assert other.stock == {}


# --- all or nothing ---


@pytest.mark.promise("A write is atomic")
@variants.quick("effects-set item", "effects-value in place")
@pytest.mark.parametrize("way", sorted(WAYS))
def test_command_that_raises_is_rolled_back(node: Node, way: str) -> None:
    before = {name: copy.deepcopy(node.user.__dict__[name]) for name in Store._aegis_attributes}

    result = node(Store.fail, way)

    assert result == Failure(FAILED, ["KeyError", "'after all that'"])
    assert {name: node.user.__dict__[name] for name in Store._aegis_attributes} == before
    again = node.restarted()
    assert {name: again.user.__dict__[name] for name in Store._aegis_attributes} == before
    assert node(Store.add, "a", 1) == 8


@variants.quick("effects-value by popitem")
@pytest.mark.parametrize("way", CHANGING)
def test_command_effects_survive_restart(node: Node, way: str) -> None:
    before = stored(node)

    assert node(Store.run, way) is None

    assert stored(node) != before
    again = node.restarted()
    assert again.pieces() == node.pieces()
    assert {name: again.user.__dict__[name] for name in Store._aegis_attributes} == {
        name: node.user.__dict__[name] for name in Store._aegis_attributes
    }


@variants.quick("effects-value by values", "effects-value by |", "logged calls-value by copy")
@pytest.mark.parametrize("way", CHANGING)
def test_query_that_mutates_state_fails_as_read_only(node: Node, way: str) -> None:
    before = node.pieces()

    answer = node.ask(Store.look, way)

    assert answer.status == FAILED
    assert answer.detail[0] == "ReadOnly"
    assert node.pieces() == before


def test_query_can_read_all_attributes(node: Node) -> None:
    before = node.pieces()

    assert node.ask(Store.look, "nothing") is None
    assert node.ask(Store.everything).keys() == {1, 2}
    assert node.pieces() == before


def test_nested_commands_are_rolled_back_together(node: Node) -> None:
    result = node(Store.order, "c", 11)

    assert result == Failure(FAILED, ["ValueError", "only 10 of c"])
    assert node(Store.order, "c", 10) == 3
    assert node.user.history == ["order 1", "order 2", "order 3"]


def test_in_place_mutation_of_nested_object_is_rolled_back(node: Node) -> None:
    node(Store.note, 1, "first")

    assert node(Store.note, 1, "second", True).status == FAILED
    assert node(Store.note, 1, "third") == Order("a", 3, ["first", "third"])


@variants.quick("effects")
def test_aliased_objects_become_independent_after_command(node: Node) -> None:
    node(Store.run, "same object in two places")
    node(Store.note, 1, "for the order alone")

    assert node.user.best == Order("a", 3)
    assert node.restarted().pieces() == node.pieces()


def test_aliased_objects_become_independent_even_if_value_is_unchanged(node: Node) -> None:
    node(Store.run, "equal copies everywhere")
    node(Store.run, "one object everywhere")

    node(Store.run, "value in place")
    node(Store.run, "object")

    assert node.user.__dict__["orders"] == {1: Order("a", 3, ["x"]), 2: Order("a", 3)}
    assert (node.user.best, node.user.worst) == (Order("a", 3, ["x"]), Order("a", 3))


def test_mutating_a_result_does_not_change_state(node: Node) -> None:
    result = node(Store.note, 1, "first")

    result.notes.append("from outside")

    assert node.user.__dict__["orders"][1].notes == ["first"]


def test_replicated_state_cannot_be_changed_outside_commands(node: Node) -> None:
    with pytest.raises(TypeError, match=r"Store.next_order is replicated"):
        node.user.next_order = 5
    with pytest.raises(TypeError, match=r"Store.stock is replicated"):
        node.user.stock["a"] = 5
    with pytest.raises(AttributeError, match="deleted"):
        del node.user.next_order


# --- values must be what the annotations say ---

WRONG: dict[str, Callable[[Store], Any]] = {
    "value": lambda store: store.stock.__setitem__("a", "text"),
    "key": lambda store: store.stock.__setitem__(5, 5),  # type: ignore[index]
    "equal key": lambda store: store.places.__setitem__(2.0, Place(1, "")),  # type: ignore[index]
    "attribute": lambda store: setattr(store, "next_order", "text"),
    "none": lambda store: setattr(store, "stock", None),
    "dict": lambda store: setattr(store, "stock", {"a": "text"}),
    "list": lambda store: store.history.append(5),  # type: ignore[arg-type]
    "object": lambda store: setattr(store.orders[1], "count", "text"),
    "int too large": lambda store: store.stock.__setitem__("a", 2**64),
    "number too large": lambda store: setattr(store, "next_order", -(2**63) - 1),
    "half a surrogate": lambda store: store.history.append("\ud800"),
    "surrogate key": lambda store: store.stock.__setitem__("\ud800", 1),
    "class": lambda store: store.places.__setitem__(1, object()),  # type: ignore[arg-type]
}


@variants.quick("effects-equal key")
@pytest.mark.parametrize("way", sorted(WRONG))
def test_storing_unserializable_value_fails_and_rolls_back(
    node: Node, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(WAYS, "wrong", WRONG[way])
    before = stored(node)

    result = node(Store.run, "wrong")

    assert result.status == FAILED
    assert result.detail[0] == "TypeError"
    assert stored(node) == before


def test_result_of_wrong_type_fails_the_command(new_node: type[Node]) -> None:
    class Liar(StateMachine):
        count: int = 0

        @command
        def lie(self) -> int:
            self.count += 1
            return "text"  # type: ignore[return-value]

    node = new_node(Liar)

    assert node(Liar.lie).detail == ["TypeError", "the result of lie: Expected `int`, got `str`"]
    assert node(Liar.lie).detail[0] == "TypeError"


def test_error_messages_are_normalized_and_truncated(new_node: type[Node]) -> None:
    class Rude(StateMachine):
        @command
        def rude(self, length: int) -> None:
            raise ValueError(f"{object()} \ud800" + "x" * length)

    [kind, text] = new_node(Rude)(Rude.rude, 5000).detail

    assert kind == "ValueError"
    assert text.startswith("<object object> ?x")
    assert len(text) <= 1000


def test_system_exit_and_recursion_error_only_fail_the_command(new_node: type[Node]) -> None:
    class Leaving(StateMachine):
        count: int = 0

        @command
        def leave(self) -> int:
            self.count += 1
            if self.count == 1:
                sys.exit("bye")
            return self.count

        @command
        def deepen(self) -> None:
            self.count += 1
            self.deepen()

    node = new_node(Leaving)

    assert node(Leaving.leave) == Failure(FAILED, ["SystemExit", "bye"])
    assert node(Leaving.deepen).detail[0] == "RecursionError"
    assert node.machine.inner.machine.count == 0  # type: ignore[attr-defined]


def test_memory_error_fails_a_command_but_propagates_out_of_a_logged_call() -> None:
    class Hungry(StateMachine):
        @command
        def eat(self) -> None:
            raise MemoryError

    assert EffectNode(Hungry)(Hungry.eat) == Failure(FAILED, ["MemoryError", ""])
    with pytest.raises(MemoryError):
        Node(Hungry)(Hungry.eat)


# --- what must not differ between nodes -----------------------------------------------------------------------------


class Chain(StateMachine):
    """A command whose outcome depends on how much of the stack is left."""

    reached: int = 0

    @command
    def walk(self, steps: int) -> int:
        def down(left: int) -> int:
            return down(left - 1) + 1 if left else 0

        self.reached = down(steps)
        return self.reached


def deep(calls: int, run: Any) -> Any:
    return deep(calls - 1, run) if calls else run()


@pytest.mark.long
def test_command_outcome_is_independent_of_callers_stack_depth() -> None:
    """Nodes apply commands from different event loops, threads and call paths, but must get the same result."""
    shallow, buried = Node(Chain), Node(Chain)
    limit = sys.getrecursionlimit()

    outcomes = [
        (shallow(Chain.walk, steps), deep(200, lambda: buried(Chain.walk, steps)))  # noqa: B023
        for steps in (100, limit - 300, *range(limit - 60, limit + 5), 2 * limit)
    ]

    assert all(one == other for one, other in outcomes)
    assert outcomes[1] == (limit - 300, limit - 300)
    assert outcomes[-1][0].detail[0] == "RecursionError"
    assert shallow.pieces() == buried.pieces()
    assert sys.getrecursionlimit() == limit


@variants.quick("effects")
def test_oversized_result_fails_and_rolls_back(new_node: type[Node]) -> None:
    class Store(StateMachine):
        parts: list[bytes]

        def __init__(self) -> None:
            self.parts = [bytes(1_000_000)] * 9

        @command
        def take_all(self) -> list[bytes]:
            parts, self.parts = self.parts, []
            return parts

    node = new_node(Store)

    refused = node(Store.take_all)

    assert refused.detail == [
        "TypeError",
        "the result of take_all: 9,000,046 bytes, 8,388,608 are the most: answer in parts",
    ]
    assert stored(node) == {"parts": msgspec.msgpack.encode([bytes(1_000_000)] * 9)}


def test_parameter_named_like_a_client_option_is_rejected() -> None:
    class Jobs(StateMachine):
        taken: int = 0

        @command
        def lease(self, job: str, timeout: int = 30) -> int:
            return timeout

    with pytest.raises(InvalidArgument, match="parameter timeout is reserved for client options"):
        Node(Jobs)


def test_dataclass_field_as_initial_value_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match=r"Shop.stock = field\(...\): give the value itself"):

        class Shop(StateMachine):
            stock: dict[str, int] = field(default_factory=dict)
