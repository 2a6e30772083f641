"""A turn runs at once under light load, and serves several connections together under heavy load."""

import asyncio

import pytest

from aegis_replication._server.runtime.turn_scheduler import LIGHT_LOAD_TURNS, TurnScheduler


class Turns:
    """A scheduler with a manual clock, and the number of requests that each turn took."""

    def __init__(self, may_run_at_once=True):
        self.seconds, self.waiting, self.taken = 1.0, 0, []
        self.during = lambda: None
        loop = asyncio.get_running_loop()
        self.scheduler = TurnScheduler(
            loop, self.take, pytest.fail, may_run_at_once=may_run_at_once, clock=lambda: self.seconds
        )
        self.scheduler.is_open = True

    def take(self):
        if self.waiting:
            self.scheduler.count_requests(self.waiting)
        self.taken.append(self.waiting)
        self.waiting = 0
        self.during()

    async def iteration(self, connections):
        """Read one request from each connection. Return how many turns ran at once."""
        self.seconds += 0.001
        before = len(self.taken)
        for _ in range(connections):
            self.waiting += 1
            self.scheduler.on_client_input()
        at_once = len(self.taken) - before
        await asyncio.sleep(0)
        return at_once


async def test_single_requests_run_immediately_and_concurrent_ones_are_batched():
    turns = Turns()

    light = [await turns.iteration(1) for _ in range(2)]
    heavy = [await turns.iteration(64) for _ in range(3)]
    light_again = [await turns.iteration(1) for _ in range(LIGHT_LOAD_TURNS + 1)]

    assert (light, heavy, light_again) == ([1, 1], [1, 0, 0], [0] * LIGHT_LOAD_TURNS + [1])
    assert turns.taken[:6] == [1, 1, 1, 63, 64, 64]


async def test_turn_runs_once_after_the_skipped_iterations():
    turns, counts = Turns(may_run_at_once=False), []
    turns.scheduler.iterations_to_skip = 2

    turns.scheduler.schedule()
    for _ in range(4):
        await asyncio.sleep(0)
        counts.append(len(turns.taken))

    assert counts == [0, 0, 1, 1]


async def test_input_during_a_turn_waits_for_the_next_iteration():
    turns = Turns()
    turns.during = turns.scheduler.on_input

    turns.scheduler.on_input()
    at_once, turns.during = len(turns.taken), lambda: None
    await asyncio.sleep(0)

    assert (at_once, len(turns.taken)) == (1, 2)


async def test_turns_are_always_deferred_if_the_transport_needs_iterations():
    turns = Turns(may_run_at_once=False)

    assert await turns.iteration(1) == 0
    assert turns.taken == [1]
