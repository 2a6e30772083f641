"""Counting, logging and backoff for failed authentications and denied requests."""

import logging
from collections import Counter
from collections.abc import Callable
from typing import Final, Literal

from aegis_replication._base.ids import NodeId
from aegis_replication.transport.reporting import Reporter

DELAY_FIRST_SECONDS: Final = 0.025
DELAY_MAX_SECONDS: Final = 0.4  # after half a second, clients consider a node unresponsive and would miss the reason
DELAY_RESET_SECONDS: Final = 60.0  # without a failure, after which an address begins with the first delay again
ADDRESSES_MAX: Final = 4096

Reason = Literal["unauthenticated", "denied"]


class AuthFailures:
    """The failures of one node's callers. `clock` returns seconds."""

    def __init__(self, node: NodeId, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._report = Reporter(f"node={node}", clock, logging.getLogger("aegis.audit"))
        self.counts: Counter[Reason] = Counter({"unauthenticated": 0, "denied": 0})
        # By address, the least recent first: its last delay, and when it failed.
        self._delays: dict[str, tuple[float, float]] = {}

    def note(self, reason: Reason, address: str, why: str) -> float:
        """Count and log a failure of the caller at `address`, and return for how many seconds its answer must wait."""
        self.counts[reason] += 1
        self._report.log_rate_limited(reason, f"{reason} request from {address}: {why}")
        now = self._clock()
        last, failed_at = self._delays.pop(address, (0.0, now))
        is_repeated = last and now - failed_at < DELAY_RESET_SECONDS
        delay = min(2 * last, DELAY_MAX_SECONDS) if is_repeated else DELAY_FIRST_SECONDS
        self._delays[address] = delay, now
        if len(self._delays) > ADDRESSES_MAX:
            del self._delays[next(iter(self._delays))]
        return delay
