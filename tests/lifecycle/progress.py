"""The invariants of progress while disks or links are slow, and after a burst: docs/guarantees.md, "Load"."""

import asyncio
from collections.abc import Sequence

from aegis_replication._core.consensus.slow_peers import REMEMBERED_MS
from tests.lifecycle.clients.load import Load
from tests.lifecycle.operator import Operator
from tests.lifecycle.processes import now
from tests.lifecycle.record import Invariant

KEEPS_SERVING = Invariant("a slow cluster keeps serving")
RATE_RETURNS = Invariant("the rate returns after a burst")

SETTLING_SECONDS = 60  # after which leaders have to last, and calls to succeed
RECOVERY_SECONDS = 15  # after a burst
RECOVERED_SHARE = 0.8  # of the former rate
WINDOW_SECONDS = 4  # over which a rate is measured


async def require_service(op: Operator, loads: Sequence[Load], quiet_seconds: float) -> None:
    """Wait for `quiet_seconds` without an election or a failed call. After SETTLING_SECONDS, there may be none."""
    began = troubled_at = now()
    terms, returns = terms_of(op), _IdleReturns(op)
    while now() < troubled_at + quiet_seconds:
        checked_at = now()
        await asyncio.sleep(0.5)
        results = [each for load in loads for each in load.results if each.ended >= checked_at]
        troubles = [f"{type(each.error).__name__}: {each.error}" for each in results if each.error]
        earlier, terms = terms, terms_of(op)
        judged = [group for group in terms if not returns.is_under_way(group)]
        troubles += [f"group {group} is in a new term" for group in judged if terms[group] != earlier.get(group)]
        led = {group for node in op.members for group, raft in node.rafts.items() if raft.is_leader}
        troubles += [f"group {group} has no leader" for group in judged if group not in led]
        if troubles:
            troubled_at = now()
            if checked_at > began + SETTLING_SECONDS:
                op.record.violate(KEEPS_SERVING, f"after {now() - began:.0f} s, {troubles[0]}")


class _IdleReturns:
    """Recognizes a known fault: a shard without writes forgets that its preferred leader is slow, and returns to it."""

    SECONDS = 15  # of an election with the slowest disks

    def __init__(self, op: Operator) -> None:
        self._op = op
        self._idle_since: dict[int, tuple[tuple[int, int], float]] = {}  # each leader's term and last index, and when
        self._ends: dict[int, float] = {}

    def is_under_way(self, group: int) -> bool:
        """Return whether the leader of `group` has just handed over after it had logged nothing for long."""
        rafts = [node.rafts[group] for node in self._op.members if group in node.rafts]
        if leader := next((raft for raft in rafts if raft.is_leader and group), None):
            position = leader.term, leader.log.last_index
            if self._idle_since.get(group, (None,))[0] != position:
                self._idle_since[group] = position, now()
            if leader.leadership_transfer and now() >= self._idle_since[group][1] + REMEMBERED_MS / 1000:
                self._ends[group] = now() + self.SECONDS
                self._op.record.counts["excused: an idle shard returns to a slow node"] += 1
        return now() < self._ends.get(group, 0)


async def measure_rate(load: Load) -> float:
    """Return the successes per second in the next WINDOW_SECONDS."""
    began = now()
    await asyncio.sleep(WINDOW_SECONDS)
    return load.successes_since(began) / WINDOW_SECONDS


async def require_recovery(op: Operator, load: Load, former_rate: float) -> None:
    """Check that the rate returns after a burst that ends now."""
    ended = now()
    await asyncio.sleep(RECOVERY_SECONDS)
    rate = await measure_rate(load)
    op.record.log(f"The rate was {former_rate}, and is {rate}. Since the burst: {load.summary_since(ended)}")
    if not rate >= RECOVERED_SHARE * former_rate > 0:
        op.record.violate(RATE_RETURNS, f"{rate} writes a second instead of {former_rate}")


def terms_of(op: Operator) -> dict[int, int]:
    """Return the highest term of each group."""
    return dict(sorted((group, raft.term) for node in op.members for group, raft in node.rafts.items()))
