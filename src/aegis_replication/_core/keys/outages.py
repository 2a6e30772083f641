"""The times in which a group took no writes, as one replica has seen them.

A claim ends at a time of the stamps, which goes on during an outage, while its worker can't extend it. The leader
therefore spares a lapsed claim until the group has been up for one `visibility` since each outage that the claim may
have been valid in. Uptime adds up across outages, so repeated elections can't withhold a dead worker's job.

A replicated clock, as for leases, would need a new entry format. This record is only in memory instead, and followers
keep it too. A replica that starts knows of one outage: since the last stamp in its log. So a claim is not spared again
if the next leader restarts after the log has passed the claim's end, and before the worker could extend it.

A forward leap of the wall clock takes time from a claim too, and so counts as an outage.

A sole node knows how long each outage was, and spares claims no longer than that. The time in which it was stopped is
no outage (see downtime.py), but remote workers get a moment to reconnect.
"""

from collections import deque
from itertools import chain
from math import inf
from typing import Final, NamedTuple

from aegis_replication._core.keys.ticking import Ticker
from aegis_replication._core.replica.replica import Replica
from aegis_replication._keys.machine import KeyValueMachine

RECONNECT_MS: Final = 2_000.0  # well above the longest pause between two attempts of a client
_OUTAGES_MAX: Final = 256  # older ones are forgotten


class Grace(NamedTuple):
    """The claims that end after the stamp `since_ms` must not be taken over, for at least `left_ms` more."""

    since_ms: int
    left_ms: float


class _Outage(NamedTuple):
    """An outage that began after the stamp `since_ms`, and ended when the group had been up for `uptime_ms`."""

    uptime_ms: float
    since_ms: int
    length_ms: float  # infinite if it is unknown


class Outages:
    """Samples whether the group takes writes, once per heartbeat, and records each interruption."""

    def __init__(self, replica: Replica, machine: KeyValueMachine, ticker: Ticker) -> None:
        self._replica = replica
        self._machine = machine
        self._ticker = ticker
        self._outages: deque[_Outage] = deque(maxlen=_OUTAGES_MAX)
        self._uptime_ms = 0.0
        self.is_up = False
        self._term = 0
        self._applied = 0
        self._sampled_ms = self._progressed_ms = replica.now_ms
        self._wall_ms = 0  # at the last sample
        # The stamp at the last sample that found the group up. In a cluster, it is that of the last entry: the true
        # start of an outage is later, but no replica knows it.
        self._stamp_ms = replica.raft.log.last_stamp >> 16
        self.sample_ms = -inf  # `sample` must be called in the first turn from this time on
        self.quiescent_sample_ms = -inf  # the same for a skipped turn, which is still too soon to look like a stall
        if reading := replica.downtime.readings.get(replica.group):
            if replica.downtime.has_remote_clients:
                self._outages.append(_Outage(0.0, self._stamp_ms, RECONNECT_MS))
            self._stamp_ms = reading.stamp_at(replica.now_ms)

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
            if (not is_same_reign or self._has_skipped_time) and len(self._machine.store):
                self._outages.append(self._current_outage())
            if replica.downtime.is_sole:
                self._stamp_ms = replica.commands.stamp_ms(now_ms, replica.wall_ms)
            else:
                self._stamp_ms = raft.log.last_stamp >> 16
        self.is_up = is_up
        self._term = raft.term
        self._applied = replica.applied
        self._sampled_ms = now_ms
        self._wall_ms = replica.wall_ms
        self.sample_ms = now_ms + raft.config.heartbeat_interval_ms if is_up else -inf
        self.quiescent_sample_ms = now_ms + stall_ms / 4 if is_up else -inf

    @property
    def _has_skipped_time(self) -> bool:
        """Whether the node has stalled, or its wall clock has leapt forward, since the last sample."""
        replica = self._replica
        passed_ms = max(replica.now_ms - self._sampled_ms, replica.wall_ms - self._wall_ms)
        return passed_ms > replica.raft.config.election_timeout_max_ms

    def _current_outage(self) -> _Outage:
        """Return the outage since the group was last found up, as if it ended now."""
        replica, length_ms = self._replica, inf
        if replica.downtime.is_sole:
            length_ms = max(replica.commands.stamp_ms(replica.now_ms, replica.wall_ms) - self._stamp_ms, 1)
        return _Outage(self._uptime_ms, self._stamp_ms, length_ms)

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
        if self._replica.downtime.is_sole and not self._uptime_ms:
            return  # it is replayed from the log
        self.is_up = False
        self._stamp_ms = 0
        self.sample_ms = -inf

    def grace(self, visibility_ms: int) -> Grace | None:
        """Return which claims a worker with `visibility_ms` may not have been able to extend yet, or None."""
        if self._replica.now_ms >= self.sample_ms or self._replica.raft.term != self._term or self._has_skipped_time:
            self.sample()
        since_ms = left_ms = inf
        for outage in chain(() if self.is_up else (self._current_outage(),), reversed(self._outages)):
            if (up_ms := self._uptime_ms - outage.uptime_ms) >= visibility_ms:
                break
            if up_ms < outage.length_ms:
                since_ms = min(since_ms, outage.since_ms)
                left_ms = min(left_ms, min(visibility_ms, outage.length_ms) - up_ms)
        return None if left_ms == inf else Grace(int(since_ms), left_ms)
