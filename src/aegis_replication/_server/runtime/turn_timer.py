"""The timer that wakes an idle node."""

import asyncio
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import now_seconds

TOLERANCE_SECONDS: Final = 0.001
"""Rearming is expensive, so a timer that is due at most this much too late is left as it is."""


class TurnTimer:
    """Calls `on_due` once at the time for which it was armed, with the milliseconds by which the call is late."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, on_due: Callable[[float], None], clock: Callable[[], float] = now_seconds
    ) -> None:
        self._loop, self._on_due, self._now = loop, on_due, clock
        self._handle: asyncio.TimerHandle | None = None  # None while the timer isn't armed
        self._due_seconds = 0.0  # on the node's clock

    def arm(self, due_seconds: float) -> None:
        """Schedule the call for `due_seconds`, unless the timer is armed for an earlier time."""
        if self._handle is not None:
            if self._due_seconds <= due_seconds + TOLERANCE_SECONDS:
                return
            self._handle.cancel()
        now = self._now()
        # A time that passed while the node waited for a flush doesn't make the call late: that wasn't the event loop.
        self._due_seconds = max(due_seconds, now)
        self._handle = self._loop.call_later(self._due_seconds - now, self._fire)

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
