"""Tests of the error for a request that is meant for another kind of state machine."""

from collections.abc import Callable
from typing import Any

import pytest

import aegis_replication as aegis
from tests.support import variants


class Seats(aegis.StateMachine):
    taken: dict[str, str] = {}  # noqa: RUF012

    @aegis.command
    def book(self, seat: str, who: str) -> bool:
        return self.taken.setdefault(seat, who) == who

    @aegis.query
    def holder(self, seat: str) -> str | None:
        return self.taken.get(seat)


class Stock(aegis.StateMachine):
    count: int = 0

    @aegis.command
    def receive(self, count: int) -> None:
        self.count += count

    @aegis.query
    def available(self) -> int:
        return self.count


@variants.quick(
    "Seats-<lambda>-replicates Seats, which has no 'receive': .*the class that",
    "None-<lambda>-holds keys and values, and no class that has 'book'",
)
@pytest.mark.parametrize(
    ("replicated", "ask", "told"),
    [
        (Seats, lambda db: db.put("k", "v"), "replicates Seats; it has no keys and values: .*db.machine"),
        (Seats, lambda db: db.get("k"), "replicates Seats; it has no keys and values"),
        (Seats, lambda db: db.batch().put("k", "v").commit(), "replicates Seats; it has no keys and values"),
        (Seats, lambda db: db.count(), "replicates Seats; it has no keys and values"),
        (Seats, lambda db: db.machine(Stock).receive(1), "replicates Seats, which has no 'receive': .*the class that"),
        (Seats, lambda db: db.machine(Stock).available(), "replicates Seats, which has no 'available'"),
        (None, lambda db: db.machine(Seats).book("1", "ada"), "holds keys and values, and no class that has 'book'"),
        (None, lambda db: db.machine(Seats).holder("1"), "holds keys and values, .*'holder': start its nodes with"),
    ],
)
async def test_request_for_wrong_machine_type_names_the_actual_machine(
    replicated: Any, ask: Callable[[Any], Any], told: str
) -> None:
    async with aegis.open(state_machine=replicated) as db:
        with pytest.raises(aegis.InvalidCommand, match=told):
            await ask(db)
