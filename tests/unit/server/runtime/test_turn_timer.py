"""Tests of the node's timer: when it is rearmed, and how it measures event loop lag."""

from collections.abc import Callable
from typing import Any

import pytest

from aegis_replication._server.runtime.turn_scheduler import TurnTimer


class Loop:
    """An event loop with a manual clock. The test runs its callbacks, possibly late."""

    def __init__(self) -> None:
        self.now = 100.0
        self.calls: list[tuple[float, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay: float, call: Callable[[], None]) -> "Loop":
        self.calls.append((self.now + delay, call))
        return self

    def cancel(self) -> None:
        self.calls.pop()


@pytest.fixture
def loop() -> Loop:
    return Loop()


def make_timer(loop: Any, late: list[float]) -> TurnTimer:
    return TurnTimer(loop, late.append, lambda: loop.now)


def test_only_an_earlier_deadline_rearms_the_timer(loop: Loop) -> None:
    timer = make_timer(loop, [])
    seen = []

    for due in (105.0, 106.0, 104.9995, 102.0):
        timer.arm(due)
        seen.append([when for when, _ in loop.calls])

    assert seen == [[105.0], [105.0], [105.0], [102.0]]


def test_cancelled_timer_leaves_no_call_on_the_loop(loop: Loop) -> None:
    timer = make_timer(loop, [])

    timer.arm(101.0)
    timer.cancel()

    assert loop.calls == []


def test_late_timer_reports_its_delay(loop: Loop) -> None:
    late: list[float] = []
    timer = make_timer(loop, late)

    timer.arm(101.0)
    loop.now = 103.0
    overdue = timer.overdue_seconds
    loop.calls.pop()[1]()

    assert (overdue, late) == (2.0, [2000.0])
    assert timer.overdue_seconds == 0.0


def test_deadline_already_past_when_armed_is_not_reported_as_late(loop: Loop) -> None:
    """The deadline passed while the node waited for its disk, so the event loop wasn't late."""
    late: list[float] = []
    timer = make_timer(loop, late)

    timer.arm(90.0)
    loop.calls.pop()[1]()

    assert late == [0.0]


@pytest.mark.parametrize("was_frozen", [False, True])
def test_overdue_timer_is_rearmed_only_if_the_loop_would_not_call_it(loop: Loop, was_frozen: bool) -> None:
    node_clock = [100.0]
    timer = TurnTimer(loop, lambda late_ms: None, lambda: node_clock[0])
    loop.now = 1e9 if was_frozen else 100.0
    timer.arm(101.0)
    node_clock[0] = loop.now = 105.0

    assert timer.is_stuck(105.0) == was_frozen
    timer.arm(106.0)

    assert [due for due, _ in loop.calls] == [106.0 if was_frozen else 101.0]
