"""The adaptive timeout for an unresponsive leader, and the backoff between retries."""

from random import Random
from typing import Final

LEADER_TIMEOUT_MIN_SECONDS: Final = 0.1  # just under a typical election; probing sooner finds nothing
LEADER_TIMEOUT_MAX_SECONDS: Final = 1.0

RETRY_SECONDS: Final = 0.1  # between attempts of a long wait, such as a watch, a lock or a membership change
PAUSE_FIRST_SECONDS: Final = 0.02
PAUSE_MAX_SECONDS: Final = 0.25


def backoff_seconds(failures: int, random: Random) -> float:
    """Return an exponential backoff delay with jitter after `failures` failures."""
    longest: float = min(PAUSE_MAX_SECONDS, PAUSE_FIRST_SECONDS * 2 ** min(failures, 10))
    return longest * random.uniform(0.5, 1.0)


def failover_seconds(failures: int) -> float:
    """Return the linear backoff delay before a request goes to the next node, after `failures` failures."""
    return PAUSE_FIRST_SECONDS * min(failures, 8)


class LeaderTimeout:
    """An adaptive timeout based on the response time of one group's leader, sampled one call at a time.

    Like TCP's retransmission timeout (RFC 6298), it is the mean response time plus four deviations, so a consistently
    slow leader doesn't trigger constant leader discovery.
    """

    def __init__(self) -> None:
        self.timed_call = 0  # number of the call that is being timed; 0: none is
        self._timed_from = 0.0
        self._mean = self._deviation = 0.0

    def start_timing(self, number: int, now: float) -> None:
        """Time the call of this number, which is sent now."""
        self.timed_call, self._timed_from = number, now

    def end_timing(self, now: float) -> None:
        """Add the response time of the timed call to the estimate."""
        self.timed_call = 0
        self.add(now - self._timed_from)

    def add(self, took: float) -> None:
        """Add a response time in seconds to the estimate. Concurrent threads can at worst lose a sample."""
        if not self._mean:
            self._mean, self._deviation = took, took / 2
        else:
            self._deviation += (abs(took - self._mean) - self._deviation) / 4
            self._mean += (took - self._mean) / 8

    @property
    def seconds(self) -> float:
        """The time without a reply after which leader discovery starts: 0.1 to 1 s."""
        return min(LEADER_TIMEOUT_MAX_SECONDS, max(LEADER_TIMEOUT_MIN_SECONDS, self._mean + 4 * self._deviation))
