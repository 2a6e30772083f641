"""The links between processes, which can have a delay and a limited bandwidth."""

from collections import deque
from math import inf
from typing import Protocol

from tests.lifecycle.processes import after, now

PIECE_SECONDS = 0.02  # for which a connection sends before the next has its turn


class Sender(Protocol):
    unsent: bytearray

    def transmit(self, size_bytes: int, seconds: float) -> None:
        """Send the first unsent bytes, which arrive after `seconds`."""


class Link:
    """One direction between two processes. Its connections share the bandwidth in turns."""

    def __init__(self) -> None:
        self.slow_down(0, inf, until=0)
        self._senders: deque[Sender] = deque()  # the first one is sending

    def slow_down(self, delay_seconds: float, bytes_per_second: float, *, until: float) -> None:
        self._delay_seconds, self._bytes_per_second, self._until = delay_seconds, bytes_per_second, until

    @property
    def delay_seconds(self) -> float:
        return self._delay_seconds if now() < self._until else 0

    @property
    def is_thin(self) -> bool:
        return self._bytes_per_second < inf and now() < self._until

    def offer(self, sender: Sender) -> None:
        """Give turns to a connection until it has sent everything."""
        if sender not in self._senders:
            self._senders.append(sender)
            if len(self._senders) == 1:
                self._begin_turn()

    def _begin_turn(self) -> None:
        sender = self._senders[0]
        size_bytes, seconds = len(sender.unsent), 0.0
        if self.is_thin:
            size_bytes = min(size_bytes, int(self._bytes_per_second * PIECE_SECONDS))
            seconds = size_bytes / self._bytes_per_second
        sender.transmit(size_bytes, seconds + self.delay_seconds)
        after(seconds, self._end_turn)

    def _end_turn(self) -> None:
        if (sender := self._senders.popleft()).unsent:
            self._senders.append(sender)
        if self._senders:
            self._begin_turn()
