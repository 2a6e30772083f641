"""Record directories with replicated classes whose unions an earlier release recorded ambiguously; see archives.py.

    RELEASE/.venv/bin/python -m tests.golden.make_unions tests/golden

0.10.0 recorded no tag for a struct outside a union or within `Annotated`. It and 0.11.0 gave the items of a list and
of a dict in one union a common record.
"""

import enum
from pathlib import Path
from typing import Annotated, Any

import msgspec

import aegis_replication as aegis
from tests.golden.archives import record, write_answers

WAYS: dict[str, dict[str, Any]] = {"plain": {}, "shards": {"shards": 2}, "disk": {"store": "disk"}}
KEYS = [*"abcd"]
ORDER_STATES = "NEW", "PAID", "SENT"
RefundState: Any = enum.Enum("RefundState", "ASKED GRANTED")
Check: Any = enum.Enum("Check", {"OPEN": 7, "SENT": 8})


def shop(name: str, union: Any, states: tuple[str, ...]) -> Any:
    """Return a class with a list of events, whose type `union` makes from the structs and the enum of `states`."""
    state: Any = enum.Enum("OrderState", states)
    order = msgspec.defstruct("Order", [("state", state)], tag=True)
    refund = msgspec.defstruct("Refund", [("state", RefundState)], tag=True)
    is_of_structs = name != "Containers"

    class Base(aegis.StateMachine):
        @aegis.command
        def add_order(self: Any, name: str) -> None:
            self.events.append(order(state[name]) if is_of_structs else [state[name]])

        @aegis.command
        def add_other(self: Any) -> None:
            self.events.append(refund(RefundState.GRANTED) if is_of_structs else {"stock": Check.SENT})

        @aegis.query
        def show(self: Any) -> str:
            return repr(self.events)

    hints = {"events": list[union(order, refund, state)]}  # type: ignore[misc]
    return type(name, (Base,), {"__module__": __name__, "__annotations__": hints, "events": []})


def described(struct: Any) -> Any:
    return Annotated[struct, msgspec.Meta(description="an event")]


def classes(states: tuple[str, ...] = ORDER_STATES, *, is_first: bool = False) -> list[Any]:
    """Return the program's classes. In its first version, `Grown` has no union yet."""
    return [
        shop("Grown", lambda order, refund, _: order if is_first else order | refund, states),
        shop("Described", lambda order, refund, _: described(order) | described(refund), states),
        shop("Containers", lambda _, __, state: list[state] | dict[str, Check], states),
    ]


async def show_all(db: aegis.Client, machines: list[Any]) -> list[str]:
    return [await db.instance(cls, key).show() for cls in machines for key in KEYS]


async def fill_one(path: Path, options: dict[str, Any]) -> None:
    """Make a stopped node in which two versions of the program have stored events."""
    async with aegis.open(path, machines=(machines := classes(is_first=True)), host="golden", **options) as db:
        for cls in machines:
            for key in KEYS:
                await db.instance(cls, key).add_order("NEW")
    async with aegis.open(path, machines=(machines := classes()), host="golden", **options) as db:
        for cls in machines:
            await db.instance(cls, KEYS[0]).add_other()
        write_answers(path, await show_all(db, machines))


async def fill(root: Path) -> None:
    for way, options in WAYS.items():
        await fill_one(root / way, options)


if __name__ == "__main__":
    record(unions=fill)
