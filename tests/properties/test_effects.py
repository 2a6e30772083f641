"""After random commands, the effects give each replica exactly the state that the leader's draft has."""

# ruff: noqa: RUF012 - each instance gets a copy of the values in the class body

import enum
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from random import Random
from typing import NamedTuple, NewType

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._keys.instances import encoded
from aegis_replication._keys.instances.table import ResidencyLimits
from aegis_replication.state_machine.base import finish
from tests.support import variants
from tests.support.instance_lab import EffectLab


class Colour(enum.Enum):
    RED = 1
    BLUE = 2


class Point(NamedTuple):
    x: int
    y: int


class Seat(msgspec.Struct, frozen=True):
    row: int
    colour: Colour = Colour.RED


@dataclass
class Order:
    count: int
    notes: list[int] = field(default_factory=list)


Prices = NewType("Prices", dict[str, int])


class Everything(aegis.StateMachine):
    counts: dict[str, int] = {"0": 0}
    orders: dict[int, Order] = {}
    weights: dict[float, str] = {}
    amounts: dict[Decimal, date] = {}
    seats: dict[Seat, list[int]] = {}
    tags: dict[Point, set[str]] = {}
    teams: dict[frozenset[str], dict[str, int]] = {}
    prices: Prices = Prices({})
    optional: dict[str, int] | None = None
    history: list[Order] = []
    names: set[str] = set()
    text: str = ""
    colour: Colour = Colour.RED

    @aegis.command
    def change(self, seed: int) -> None:
        random = Random(seed)
        names = random.sample(sorted(DICTS), 2)
        for _ in range(random.randint(1, 6)):
            change_dict(self, random.choice(names), random)
        random.choice(OTHER_CHANGES)(self, random.randrange(9))
        if random.random() < 0.25:
            raise ValueError("after all changes")

    @aegis.query
    def look(self) -> None: ...


# The key and the value for a number. Some keys are equal although their bytes differ.
DICTS = {
    "counts": (str, int),
    "prices": (str, int),
    "orders": (int, Order),
    "weights": (lambda n: [0.0, -0.0, 1.5][n % 3] * n, lambda n: "w" * 50 * n),
    "amounts": (lambda n: Decimal(f"{n // 2}.{'0' * (1 + n % 2)}"), lambda n: date(2000, 1, 1 + n)),
    "seats": (lambda n: Seat(n // 2, Colour(1 + n % 2)), lambda n: [n]),
    "tags": (lambda n: Point(n, 0), lambda n: set("abcdefghi"[:n])),
    "teams": (lambda n: frozenset("abcdefghi"[:n]), lambda n: {"z": n, "a": 0}),
}

OTHER_CHANGES = [
    lambda state, n: state.history.append(Order(n)),
    lambda state, n: state.history.reverse(),
    lambda state, n: state.names.symmetric_difference_update({str(n)}),
    lambda state, n: setattr(state, "text", state.text[n:] + str(n) * 90),
    lambda state, n: setattr(state, "optional", {str(n): n, **(state.optional or {})} if n else None),
    lambda state, n: setattr(state, "colour", Colour(1 + n % 2)),
    lambda state, n: setattr(state, "prices", state.counts),
    lambda state, n: [order.notes.append(n) for order in state.orders.values()],
    lambda state, n: state.seats.get(Seat(n // 2), []).append(n),
]


def change_dict(state, name, random):
    items = getattr(state, name)
    key, value = (make(random.randrange(9)) for make in DICTS[name])
    changes = [
        *[lambda: items.update({key: value})] * 8,
        lambda: items.setdefault(key, value),
        lambda: items.pop(key, None),
        lambda: items.update({key: items.pop(key, value)}),
        lambda: items and items.pop(next(iter(items))),
        lambda: items and items.popitem(),
        lambda: random.random() < 0.3 and items.clear(),
        lambda: setattr(state, name, {**items, key: value}),
        lambda: setattr(state, name, dict(random.sample(list(items.items()), len(items) * 3 // 4))),
    ]
    random.choice(changes)()


def shown(instance):
    """Return the attributes of an instance as text, which reveals types and the order of dicts."""
    return {name: repr(instance[name]) for name in (*Everything._aegis_attributes, "clock_ms")}


RESIDENCIES = {
    "rows": ResidencyLimits(small_bytes=2**20),
    "residents": ResidencyLimits(small_bytes=0),
    "evicted": ResidencyLimits(small_bytes=300, active_max=1, row_bytes_max=900),
}


@variants.quick("residents-262144")
@pytest.mark.parametrize("part_bytes", [encoded.PART_BYTES, 64])
@pytest.mark.parametrize("residency", RESIDENCIES)
def test_effects_give_each_replica_the_state_of_the_draft(residency, part_bytes, monkeypatch):
    monkeypatch.setattr(encoded, "PART_BYTES", part_bytes)
    random, limits = Random(f"{residency} {part_bytes}"), RESIDENCIES[residency]
    leader, classless, restarted = (EffectLab(*classes, residency=limits) for classes in ([Everything], [], []))
    in_rows, runner = EffectLab(residency=RESIDENCIES["rows"]), leader.instances.classes["Everything"]
    for step in range(300):
        key = random.choice((b"a", b"a", b"b", b"c"))
        if random.random() < 0.1:
            restarted = EffectLab(residency=limits, pieces=restarted.freeze())
            leader.leader.drafts.clear()

        effect = leader.effect(key, Everything.change, random.getrandbits(32), now_ms=step)
        for lab in (leader, classless, restarted, in_rows):
            lab.apply(effect)

        assert not effect.has_failed or b"after all changes" in effect.outcome, step
        if (draft := leader.leader.drafts.get(("Everything", key))) is None:  # the first command has failed
            continue
        stored, _ = classless.instances.tables["Everything"].find(key)
        assert shown(finish(runner.decode(stored))) == shown(draft.instance), step
        assert stored.size_bytes == sum(len(encoded.as_bytes(each)) for each in stored.values.values()), step
        if (resident := leader.instances.tables["Everything"].resident(key)) is not None:
            assert resident.view is None or shown(resident.view) == shown(draft.instance), step
            leader.query(key, Everything.look)  # which makes the view that later effects update
            assert resident.view is not None
        if not step % 5:
            assert leader.freeze() == classless.freeze() == restarted.freeze(), step
            assert len({lab.machine.digest() for lab in (leader, classless, restarted, in_rows)}) == 1, step
