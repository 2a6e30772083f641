"""Values that were stored or logged before their type gained a field."""

from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from enum import Flag
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest

from aegis_replication.state_machine._user import machine, shapes
from aegis_replication.state_machine._user.api import StateMachine, command, method_of
from aegis_replication.state_machine._user.initial_values import differing_values, initial_values
from aegis_replication.state_machine._user.instance_classes import with_classes
from aegis_replication.state_machine._user.machine import UserMachine, machine_for
from aegis_replication.state_machine._user.member_programs import state_format


def shop(hint: Any, value: Any = None) -> Any:
    class Shop(StateMachine):
        held: hint = value

        @command
        def echo(self, given: hint) -> hint:
            Shop.given = given
            return given

    return UserMachine(Shop())


class Tagged(NamedTuple):
    tags: list[str] = []  # noqa: RUF012


@dataclass(frozen=True)
class Frozen:
    tags: list[str]


@pytest.mark.parametrize("source", ["snapshot", "argument", "result"])
@pytest.mark.parametrize("make", [None, make_dataclass, msgspec.defstruct])
def test_each_value_gets_its_own_copy_of_a_mutable_default(source: str, make: Any) -> None:
    cls: Any = make("Note", [("part", Frozen, Frozen([]))]) if make else Tagged
    stored = dict.fromkeys("ab", {} if make else [])
    new = shop(dict[str, cls], {})
    echo = method_of(type(new.machine).echo)

    if source == "snapshot":
        new.restore(shop(dict[str, dict[str, int] | list[int]], stored).freeze())
        values = new.machine.held
    elif source == "argument":
        new.handlers[echo.arguments](msgspec.convert(["echo", stored], echo.arguments))
        values = new.machine.given
    else:
        values = echo.decode_result(msgspec.msgpack.encode(stored))

    tags = [getattr(each, "part", each).tags for each in (*values.values(), cls())]
    assert tags == [[]] * 3
    assert len(set(map(id, tags))) == 3


Access = Flag("Access", "read write")
PLACES = {
    "attribute": lambda cls, note: (cls, note),
    "list": lambda cls, note: (list[Annotated[cls, msgspec.Meta(title="note")]], [note] * 9),
    "value": lambda cls, note: (dict[int, cls], dict.fromkeys(range(9), note)),
    "key": lambda cls, note: (list[dict[cls, int]], [{note: 1}]),
    "union": lambda cls, note: (tuple[cls | date | Tagged | None, ...], (note, date.min, Tagged(), None)),
    "typed dict": lambda cls, note: (TypedDict("Box", {"a-b": cls, "c": int}, total=False), {"a-b": note}),
    "struct": lambda cls, note: (box := msgspec.defstruct("Box", [("a", cls)], tag=1, array_like=True), box(note)),
}


def compared(place: str, added: list[Any], written: list[Any], *values: Any) -> bytes:
    """Return what a class with the `added` fields compares after it has loaded a note with the `written` ones."""
    new, old = (make_dataclass("Note", [("text", str), *fields], frozen=True) for fields in (added, written))
    replica = shop(*PLACES[place](new, new("initial", *values)))
    replica.restore(shop(*PLACES[place](old, old("stored", *values))).freeze())
    return b"".join(replica.comparable_pieces())


@pytest.mark.parametrize("place", PLACES)
def test_missing_field_compares_equal_only_to_its_default(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "PIECE_BYTES", 50)
    added = [("author", str, "nobody")]

    assert compared(place, added, []) == compared(place, added, added) != compared(place, added, added, "ada")


@pytest.mark.parametrize(
    ("hint", "default"),
    [
        (float, 0),
        (Decimal, 1),
        (UUID, UUID(int=1)),
        (Access, Access(3)),
        (Literal["a"] | None, None),
        (frozenset[str], frozenset("abcd")),
    ],
)
def test_default_is_compared_in_its_stored_form(hint: Any, default: Any) -> None:
    added = [("added", hint, default)]

    assert compared("list", added, []) == compared("list", added, added)


def test_default_of_the_wrong_type_does_not_prevent_a_comparison() -> None:
    added = [("count", int, None), ("author", str, "")]

    assert compared("list", added, added[:1], 1) == compared("list", added, added, 1)


def test_union_of_a_dataclass_and_an_array_like_struct_is_compared() -> None:
    note: Any = make_dataclass("Note", [("text", str, "")])
    hint = note | msgspec.defstruct("Row", [], array_like=True)
    changed, initial = shop(hint, note()), shop(hint, note())

    changed.restore(shop(hint, note("other")).freeze())

    assert list(changed.comparable_pieces()) != list(initial.comparable_pieces())


def test_typed_dict_key_may_contain_a_quote() -> None:
    hint = TypedDict("hint", {'12"': make_dataclass("Note", [("text", str, "")])})
    changed, initial = shop(hint, {'12"': {}}), shop(hint, {'12"': {}})

    changed.restore(shop(hint, {'12"': {"text": "other"}}).freeze())

    assert list(changed.comparable_pieces()) != list(initial.comparable_pieces())


@pytest.mark.parametrize("has_instances", [False, True])
def test_copied_default_is_not_compared_with_a_release_that_shares_it(
    has_instances: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    note = msgspec.defstruct("Note", [("part", Frozen, Frozen([]))], omit_defaults=True)
    cls = type(shop(note, {}).machine)

    def describe() -> Any:
        replica = with_classes(machine_for(), [cls]) if has_instances else machine_for(cls)
        return state_format(replica), initial_values(replica)

    new_format, new_values = describe()
    monkeypatch.setattr(shapes, "needs_copy", lambda default: False)
    old_format, old_values = describe()

    assert new_format != old_format
    assert not differing_values(new_values, old_values)


def test_older_class_can_load_a_snapshot_after_a_comparison() -> None:
    old, new = shop(make_dataclass("Note", []), {}), shop(make_dataclass("Note", [("text", str, "")]), {"text": "a"})
    new.restore(old.freeze())

    list(new.comparable_pieces())

    assert list(new.freeze()) == list(old.freeze())
