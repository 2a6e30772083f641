"""Random commands on random classes give what they give on a plain object, through restarts and changes of leader.

CLASS_SEEDS=1000:1300 runs other seeds.
"""

import copy
import dataclasses
import datetime
import enum
import os
from decimal import Decimal
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
import pytest

import aegis_replication as aegis
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

SEEDS = range(*map(int, os.environ.get("CLASS_SEEDS", "0:4").split(":")))
Color, Point = enum.Enum("Color", "red green blue"), NamedTuple("Point", [("x", int), ("y", int)])


class Kind(NamedTuple):
    """A type, with a function that draws a value, and one that returns a value after changing it in place."""

    hint: object
    draw: object
    change: object = None

    def changed(self, value, random):
        return self.change(value, random) if self.change and random.random() < 0.9 else self.draw(random)


HASHABLE = [
    Kind(int, lambda random: random.randrange(-2, 9)),
    Kind(str, lambda random: random.choice("zyxabc")),
    Kind(bytes, lambda random: random.randbytes(1)),
    Kind(Decimal, lambda random: Decimal(random.randrange(9)) / 4),
    Kind(Color, lambda random: random.choice([*Color])),
    Kind(Point, lambda random: Point(random.randrange(3), 0)),
    Kind(datetime.date, lambda random: datetime.date(2024, 2, random.randrange(25, 30))),
]


def list_of(item):
    def change(values, random):
        at, action = random.randrange(len(values) or 1), random.randrange(5) if values else 0
        if action < 2:
            values.insert(at, item.draw(random))
        elif action == 2:
            values[at], values[0] = values[0], values[at]
        elif action == 3:
            del values[at]
        else:
            values[at] = item.changed(values[at], random)
        return values

    return Kind(list[item.hint], lambda random: [item.draw(random) for _ in range(random.randrange(3))], change)


def set_of(item):
    def change(values, random):
        values ^= {item.draw(random)}
        return values

    return Kind(set[item.hint], lambda random: {item.draw(random) for _ in range(3)}, change)


def dict_of(key, item):
    def change(values, random):
        name, action = key.draw(random), random.randrange(4)
        if name not in values:
            values[name] = item.draw(random)
        elif action == 0 and not random.will_fail:  # a failed command puts the keys that it has removed at the end
            values[key.draw(random)] = values.pop(name)
        elif action == 1:
            for each, value in [*values.items()]:
                if (changed := item.changed(value, random)) is not value:
                    values[each] = changed
        elif (changed := item.changed(value := values[name], random)) is not value:
            values[name] = changed
        return values

    return Kind(dict[key.hint, item.hint], lambda random: {key.draw(random): item.draw(random) for _ in "ab"}, change)


def record_of(make, fields):
    cls = make("Record", [(name, kind.hint) for name, kind in fields.items()])

    def draw(random):
        return cls(*(kind.draw(random) for kind in fields.values()))

    return Kind(cls, draw, lambda record, random: change_field(record, fields, random))


def change_field(record, fields, random):
    name = random.choice([*fields])
    if (changed := fields[name].changed(value := getattr(record, name), random)) is not value:
        setattr(record, name, changed)
    return record


def random_kind(random, depth=3):
    match random.randrange(6) if depth else 0:
        case 0:
            return random.choice(HASHABLE)
        case 1:
            return set_of(random.choice(HASHABLE))
        case 2:
            return list_of(random_kind(random, depth - 1))
        case 3:
            make = random.choice([dataclasses.make_dataclass, msgspec.defstruct])
            return record_of(make, {name: random_kind(random, depth - 1) for name in "ab"})
    return dict_of(random.choice(HASHABLE), random_kind(random, depth - 1))


def describe(value):
    """Return a value as text, with its types and the order of its dicts."""
    if isinstance(value, dict):
        return f"{{{', '.join(f'{describe(key)}: {describe(each)}' for key, each in value.items())}}}"
    if isinstance(value, set | list):
        return str((sorted if isinstance(value, set) else list)(map(describe, value))).replace("\\", "")
    return f"({describe(value.a)}, {describe(value.b)})" if type(value).__name__ == "Record" else repr(value)


def act(state, fields, seed):
    """Make the random changes of one command, a fifth of which raise afterwards."""
    random = Random(seed)
    random.will_fail = seed % 5 == 0
    for _ in range(random.randrange(1, 4)):
        change_field(state, fields, random)
    if random.will_fail:
        raise ValueError(seed)


def random_class(random):
    """Return a replicated class, the kinds of its attributes, and a plain object in its initial state."""
    fields = {name: random_kind(random) for name in ("first", "second", "third")}
    initial = {name: kind.draw(random) for name, kind in fields.items()}

    class Base(aegis.StateMachine):
        def __init__(self) -> None:
            for name, value in copy.deepcopy(initial).items():
                setattr(self, name, value)

        @aegis.command
        def act(self, seed: int) -> None:
            act(self, fields, seed)

        @aegis.query
        def show(self) -> list[str]:
            return [describe(getattr(self, name)) for name in fields]

    cls = type("Sample", (Base,), {"__annotations__": {name: kind.hint for name, kind in fields.items()}})
    return cls, fields, SimpleNamespace(**copy.deepcopy(initial))


@pytest.mark.parametrize("seed", SEEDS)
def test_class_behaves_like_the_plain_object(seed):
    random = Random(seed)
    cls, fields, plain = random_class(random)

    async def main(plain):
        async with aegis.LocalCluster(3, machines=[cls], seed=seed, snapshot_threshold=15) as cluster:
            sample = cluster.client(timeout=60).instance(cls, "key")
            for number in range(60):
                command, changed = random.getrandbits(32), copy.deepcopy(plain)
                try:
                    act(changed, fields, command)
                except ValueError:
                    with pytest.raises(aegis.CommandFailed, match=str(command)):
                        await sample.act(command)
                else:
                    await sample.act(command)
                    plain = changed
                if random.random() < 0.06:
                    victims = [*cluster.nodes] if random.random() < 0.3 else [await cluster.wait_leader()]
                    for change in (cluster.kill, cluster.start):
                        for node in victims:
                            await change(node)
                assert await sample.show() == [describe(getattr(plain, name)) for name in fields], f"command {number}"

    run(main(plain))
