"""The choice of when a node takes its next turn: at once, or in the next iteration of the event loop.

A turn in the next iteration serves the input of all connections together, which is cheapest under load. If requests
come one at a time, that iteration only adds latency, so the turn runs as soon as a read from a socket has ended.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import now_seconds
from aegis_replication._base.interruptions import pass_failure

LIGHT_LOAD_TURNS: Final = 8
"""After a turn with several requests, turns are deferred until this many in a row have had a single request."""

SAME_ITERATION_SECONDS: Final = 0.0001
"""Requests that are read this soon after the turn of an earlier one were probably waiting together with it."""

TOLERANCE_SECONDS: Final = 0.001
"""Rearming is expensive, so a timer that is due at most this much too late is left as it is."""

CLOCKS_APART_SECONDS: Final = 0.05
"""If a timer is overdue by more than this but not by the event loop's clock, that one has stopped or jumped."""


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
        try:
            self.is_scheduled = False
            if self.iterations_to_skip:
                self.iterations_to_skip -= 1
                self.schedule()
            elif self.is_open:
                self.is_running = True
                self._take_turn()
                self.is_running = False
        except BaseException as error:  # a failed disk, a broken invariant, or the exception of a signal handler
            # The turn may have applied half an entry. None may follow, not even while an exiting program closes it.
            self.is_running = False
            pass_failure(error, self._on_failed)


class TurnTimer:
    """Wakes an idle node: calls `on_due` once at the armed time, with the milliseconds by which the call is late."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_due: Callable[[float], None], clock: Callable[[], float] = now_seconds
    ) -> None:
        self._loop, self._on_due, self._now = loop, on_due, clock
        self._handle: asyncio.TimerHandle | None = None  # None while the timer isn't armed
        self._due_seconds = 0.0  # on the node's clock
        self._due_on_loop = 0.0  # the same time on the event loop's clock
        self.delay_seconds = 0.0  # from the last arming until that time

    def arm(self, due_seconds: float) -> None:
        """Schedule the call for `due_seconds`, unless the timer is armed for an earlier time."""
        now = self._now()
        if self._handle is not None:
            is_in_time = self._due_seconds <= due_seconds + TOLERANCE_SECONDS
            if is_in_time and (now <= self._due_seconds or not self.is_stuck(now)):
                return
            self._handle.cancel()
        # A time that passed while the node waited for a flush doesn't make the call late: that wasn't the event loop.
        self._due_seconds = max(due_seconds, now)
        self._due_on_loop = self._loop.time() + self._due_seconds - now
        self.delay_seconds = self._due_seconds - now
        self._handle = self._loop.call_later(self.delay_seconds, self._fire)

    def is_stuck(self, now_seconds: float) -> bool:
        """Return whether the call is overdue, although the event loop sees no reason to make it.

        A test that freezes `time.monotonic` causes this, also after it has restored the clock. So does a suspend.
        """
        is_overdue = now_seconds - self._due_seconds > CLOCKS_APART_SECONDS
        return is_overdue and self._handle is not None and self._loop.time() < self._due_on_loop

    @property
    def overdue_seconds(self) -> float:
        """For how long the call has been due. Negative while there is time left, and 0 if the timer isn't armed."""
        return 0.0 if self._handle is None else self._now() - self._due_seconds

    def cancel(self) -> None:
        """Stop the timer."""
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        """Report the end of the armed time to `on_due`."""
        self._handle = None
        self._on_due((self._now() - self._due_seconds) * 1000.0)
