"""Values that were stored or logged before their type gained a field."""

from dataclasses import dataclass, make_dataclass
from typing import Any, NamedTuple

import msgspec
import pytest

from aegis_replication._classes.api import StateMachine, command, method_of
from aegis_replication._keys.instances.messages import SOLE_KEY, CallInstance
from tests.support import variants
from tests.support.instance_lab import EffectNode


def shop(hint: Any, value: Any = None) -> Any:
    class Shop(StateMachine):
        held: hint = value

        @command
        def touch(self) -> None: ...

        @command
        def echo(self, given: hint) -> hint:
            Shop.given = given
            return given

    node = EffectNode(Shop)
    node(Shop.touch)
    return node


class Tagged(NamedTuple):
    tags: list[str] = []  # noqa: RUF012


@dataclass(frozen=True)
class Frozen:
    tags: list[str]


@variants.quick("None-argument", "make_dataclass-snapshot")
@pytest.mark.parametrize("source", ["snapshot", "argument", "result"])
@pytest.mark.parametrize("make", [None, make_dataclass, msgspec.defstruct])
def test_each_value_gets_its_own_copy_of_a_mutable_default(source: str, make: Any) -> None:
    cls: Any = make("Note", [("part", Frozen, Frozen([]))]) if make else Tagged
    stored = dict.fromkeys("ab", {} if make else [])
    new = shop(dict[str, cls], {})
    echo = method_of(type(new.inner.machine).echo)

    if source == "snapshot":
        new.machine.restore(shop(dict[str, dict[str, int] | list[int]], stored).machine.freeze())
        values = new.inner.machine.held
    elif source == "argument":
        new.leader.run(CallInstance("Shop", SOLE_KEY, msgspec.msgpack.encode(["echo", stored])), 0)
        values = new.inner.machine.given
    else:
        values = echo.decode_result(msgspec.msgpack.encode(stored))

    tags = [getattr(each, "part", each).tags for each in (*values.values(), cls())]
    assert tags == [[]] * 3
    assert len(set(map(id, tags))) == 3


def test_older_class_can_load_a_snapshot_after_a_comparison() -> None:
    old, new = shop(make_dataclass("Note", []), {}), shop(make_dataclass("Note", [("text", str, "")]), {"text": "a"})
    old, new = old.machine, new.machine
    new.restore(old.freeze())

    list(new.comparable_pieces())

    assert list(new.freeze()) == list(old.freeze())
