"""How long a client waits: for a silent leader before it asks who leads now, and before it tries again."""

from random import Random
from typing import Final

LEADER_TIMEOUT_MIN_SECONDS: Final = 0.1  # below the shortest usual election: asked sooner, no node knows anything new
LEADER_TIMEOUT_MAX_SECONDS: Final = 1.0

PAUSE_FIRST_SECONDS: Final = 0.02
PAUSE_MAX_SECONDS: Final = 0.25


def backoff_seconds(failures: int, random: Random) -> float:
    """Return a pause that is longer after more `failures`, drawn so that clients don't come in step."""
    longest: float = min(PAUSE_MAX_SECONDS, PAUSE_FIRST_SECONDS * 2 ** min(failures, 10))
    return longest * random.uniform(0.5, 1.0)


class LeaderTimeout:
    """Measures how long one group's leader takes to answer, one call at a time.

    Computed as TCP computes its retransmission timeout (RFC 6298): the mean time of an answer plus four deviations. So
    a leader that is slow to everybody isn't doubted all the time.
    """

    __slots__ = ("_deviation", "_mean", "_timed_from", "timed_call")

    def __init__(self) -> None:
        self.timed_call = 0  # number of the call that is being timed; 0: none is
        self._timed_from = 0.0
        self._mean = self._deviation = 0.0

    def start_timing(self, number: int, now: float) -> None:
        """Time the call of this number, which is sent now."""
        self.timed_call, self._timed_from = number, now

    def end_timing(self, now: float) -> None:
        """Take the timed call's answer, which has come now, into the estimate."""
        took = now - self._timed_from
        self.timed_call = 0
        if not self._mean:
            self._mean, self._deviation = took, took / 2
        else:
            self._deviation += (abs(took - self._mean) - self._deviation) / 4
            self._mean += (took - self._mean) / 8

    @property
    def seconds(self) -> float:
        """Silence after which another leader is looked for: 0.1 to 1 s."""
        return min(LEADER_TIMEOUT_MAX_SECONDS, max(LEADER_TIMEOUT_MIN_SECONDS, self._mean + 4 * self._deviation))
