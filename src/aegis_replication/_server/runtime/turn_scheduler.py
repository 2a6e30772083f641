"""The choice of when a node takes its next turn: at once, or in the next iteration of the event loop.

A turn in the next iteration serves the input of all connections together, which is cheapest under load. If requests
come one at a time, that iteration only adds latency, so the turn runs as soon as a read from a socket has ended.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import now_seconds

LIGHT_LOAD_TURNS: Final = 8
"""After a turn with several requests, turns are deferred until this many in a row have had a single request."""

SAME_ITERATION_SECONDS: Final = 0.0001
"""Requests that are read this soon after the turn of an earlier one were probably waiting together with it."""


class TurnScheduler:
    """Calls `take_turn` from the event loop, never recursively. An error in a turn is passed to `on_failed`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        take_turn: Callable[[], None],
        on_failed: Callable[[BaseException], None],
        *,
        may_run_at_once: bool,
        clock: Callable[[], float] = now_seconds,
    ) -> None:
        self._loop, self._take_turn, self._on_failed = loop, take_turn, on_failed
        self._may_run_at_once, self._now = may_run_at_once, clock
        # False after a failure, even before the node has stopped. The turn that failed may have lost a write on its way
        # to the disk. The next turn would write a later one, and its `Persisted` would cover both.
        self.is_open = False
        self.is_scheduled = False  # whether the event loop will call `run`
        self.iterations_to_skip = 0  # of the event loop, before the next turn
        self.is_running = False
        self._light_load_turns_needed = 0
        self._defer_until = 0.0  # on the node's clock, in seconds

    def schedule(self) -> None:
        """Run a turn in the next iteration of the event loop."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self.run)

    def on_input(self) -> None:
        """Run a turn for input from a peer or the disk: at once if the load is light, otherwise later."""
        if self._light_load_turns_needed or self.is_scheduled or self.is_running or not self._may_run_at_once:
            self.schedule()
        else:
            self.run()

    def on_client_input(self) -> None:
        """Run a turn for requests as `on_input` does, but defer it if several connections are ready together."""
        if self.is_scheduled or self._now() < self._defer_until:
            self.schedule()
        else:
            self.on_input()
            self._defer_until = self._now() + SAME_ITERATION_SECONDS

    def count_requests(self, count: int) -> None:
        """Record that a turn takes `count` requests, at least one."""
        if count > 1:
            self._light_load_turns_needed = LIGHT_LOAD_TURNS
        elif self._light_load_turns_needed:
            self._light_load_turns_needed -= 1

    def run(self) -> None:
        """Take a turn, unless the node has stopped."""
        self.is_scheduled = False
        if self.iterations_to_skip:
            self.iterations_to_skip -= 1
            self.schedule()
        elif self.is_open:
            self.is_running = True
            try:
                self._take_turn()
            except Exception as error:  # a failed disk or a broken invariant
                self._on_failed(error)
            finally:
                self.is_running = False
