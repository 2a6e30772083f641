"""The times in which a group took no writes, as one replica has seen them.

A claim ends at a time of the stamps, which goes on during an outage, while its worker can't extend it. The leader
therefore spares a lapsed claim until the group has been up for one `visibility` since each outage that the claim may
have been valid in. Uptime adds up across outages, so repeated elections can't withhold a dead worker's job.

A replicated clock, as for leases, would need a new entry format. This record is only in memory instead, and followers
keep it too. A replica that starts knows of one outage: since the last stamp in its log. So a claim is not spared again
if the next leader restarts after the log has passed the claim's end, and before the worker could extend it.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

from aegis_replication._core.replica.ticking import ReplicaView, Ticker
from aegis_replication.state_machine.key_value import KeyValueMachine

_OUTAGES_MAX: Final = 256  # older ones are forgotten


class Grace(NamedTuple):
    """The claims that end after the stamp `since_ms` must not be taken over, for at least `left_ms` more."""

    since_ms: int
    left_ms: float


class Outages:
    """Samples whether the group takes writes, once per heartbeat, and records each interruption."""

    def __init__(self, replica: ReplicaView, machine: KeyValueMachine, ticker: Ticker) -> None:
        self._replica = replica
        self._machine = machine
        self._ticker = ticker
        # The uptime at each outage, and the last stamp before it. The true start is later, but no replica knows it.
        self._outages: deque[tuple[float, int]] = deque(maxlen=_OUTAGES_MAX)
        self._uptime_ms = 0.0
        self.is_up = False
        self._term = 0
        self._applied = 0
        self._sampled_ms = self._progressed_ms = replica.now_ms
        self._stamp_ms = replica.raft.log.last_stamp >> 16  # at the last sample that found the group up
        self.sample_ms = -inf  # `sample` must be called in the first turn from this time on

    def sample(self) -> None:
        """Count the time since the last sample as uptime, or as part of an outage."""
        replica, raft, now_ms = self._replica, self._replica.raft, self._replica.now_ms
        stall_ms = raft.config.election_timeout_max_ms
        passed_ms = now_ms - self._sampled_ms
        if replica.applied != self._applied or replica.applied >= raft.log.last_index:
            self._progressed_ms = now_ms
        is_up = self._takes_writes() and now_ms - self._progressed_ms <= stall_ms
        if is_up:
            is_same_reign = self.is_up and self._term == raft.term
            if is_same_reign:  # a stall counts in part, or a node that always stalls would gain no uptime
                self._uptime_ms += min(passed_ms, stall_ms)
            # A group without keys has no claims to spare. This keeps the first election from delaying any job.
            if (not is_same_reign or passed_ms > stall_ms) and len(self._machine.store):
                self._outages.append((self._uptime_ms, self._stamp_ms))
            self._stamp_ms = raft.log.last_stamp >> 16
        self.is_up = is_up
        self._term = raft.term
        self._applied = replica.applied
        self._sampled_ms = now_ms
        self.sample_ms = now_ms + raft.config.heartbeat_interval_ms if is_up else -inf

    def _takes_writes(self) -> bool:
        """Return whether the group has a leader that accepts commands, as far as this replica can tell."""
        replica, raft = self._replica, self._replica.raft
        if raft.leader is None or self._ticker.is_paused or replica.applied < replica.commands.held_until:
            return False
        if raft.is_leader and not raft.may_propose:
            return False
        return raft.log.term_at(replica.applied) == raft.term

    def on_resharded(self) -> None:
        """Record a split or merge. Keys from another shard bring outages of unknown length with them."""
        self.is_up = False
        self._stamp_ms = 0
        self.sample_ms = -inf

    def grace(self, visibility_ms: int) -> Grace | None:
        """Return which claims a worker with `visibility_ms` may not have been able to extend yet, or None."""
        if self._replica.now_ms >= self.sample_ms or self._replica.raft.term != self._term:
            self.sample()
        grace = None if self.is_up else Grace(self._stamp_ms, visibility_ms)
        for uptime_ms, since_ms in reversed(self._outages):
            if (left_ms := uptime_ms + visibility_ms - self._uptime_ms) <= 0:
                break
            grace = Grace(since_ms if grace is None else min(since_ms, grace.since_ms), left_ms)
        return grace
