"""The commands that a leader logs for coordination: Track at the first use, Tick when due, and Compact for room."""

from math import inf
from typing import Final

from aegis_replication._core.keys.lease_clock import LeaseClock
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.internal_callers import LEADER_CONNECTION_BASE
from aegis_replication._core.protocol.replies import Reply
from aegis_replication._core.replica.downtime import Reading
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.stamps import LEAP_MS, SLEW_RATE
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._keys.coordination.commands import EXPIRIES_PER_TICK
from aegis_replication._keys.coordination.state import TrackedState
from aegis_replication._keys.machine import KeyValueMachine, make_history_id
from aegis_replication.state_machine.base import Failure
from aegis_replication.state_machine.commands import NO_SESSION, encode_command
from aegis_replication.state_machine.coordination import (
    HISTORY_BYTES,
    SHARD_HISTORY_BYTES,
    Compact,
    Grant,
    Renew,
    Tick,
    Track,
)
from aegis_replication.state_machine.message import Message

_BLOCKED_RETRY_MS: Final = 250.0
"""The time between two Ticks while all due keys are locked."""


class Ticker:
    """Queues the Track and Tick commands of one replica in its intake, in order with the commands of clients."""

    def __init__(self, replica: Replica, machine: KeyValueMachine) -> None:
        self._replica, self._machine = replica, machine
        self._caller = (LEADER_CONNECTION_BASE - replica.group, 0)  # its replies are discarded
        self._clock: LeaseClock | None = None
        self._queued: Tick | None = None  # the last Tick, until any own command is answered
        self._covered_total = 0  # the part of the state's `expiring_total` that needs no further Tick
        self.is_stopped = False  # whether the shard is frozen for a merge, so that nothing may expire
        self.pending = 0  # the number of own commands without a reply
        self.due_ms = inf  # when `advance` must be called at the latest
        # Whether leases that ended while a sole node was stopped have yet to be expired. Reads wait meanwhile.
        self.is_catching_up = False
        self._resumed_ms = 0.0  # the value from which the lease clock has continued after a downtime
        self._awaited_stamp_ms = 0  # the cluster's time when this replica began to lead, or resumed after a stall
        self.holds_reads = False  # whether reads must wait for a Tick that an outage or a stall has delayed
        if reading := self._reading:
            if reading.term < replica.raft.log.last.term:
                del replica.downtime.readings[replica.group]
            else:  # stamps continue too, in case the wall clock was set back
                passed_ms = SLEW_RATE * (replica.now_ms - reading.at_ms)
                replica.commands.stamp_ms(replica.now_ms, reading.stamp_ms + int(passed_ms))

    @property
    def _reading(self) -> Reading | None:
        """The group's last recorded reading, if this is a sole node."""
        return self._replica.downtime.readings.get(self._replica.group)

    @property
    def _is_replaying(self) -> bool:
        """Whether the replica has yet to lead, and to apply an entry of its own term."""
        raft = self._replica.raft
        return not raft.is_leader or raft.log.term_at(self._replica.applied) != raft.term

    def admit(self, command: Message) -> Failure | None:
        """Queue the Track or Tick that must precede a command that needs tracking. Return a Failure if that fails."""
        if self._clock is None and (reading := self._reading) and reading.lease_ms is not None and self._is_replaying:
            # A grant or renewal would count from before the downtime, and so end early.
            return Failure(wire.REFUSED, f"node {self._replica.node} is starting: send again")
        if (state := self._machine.tracked) is None:
            return self.start_tracking()
        # Without a clock, no Tick is needed: the clock will start later, from the reading that this command sees.
        if isinstance(command, Grant | Renew) and (clock := self.read_clock()):
            return self._tick(state, clock)
        return None

    def start_tracking(self) -> Failure | None:
        """Queue a Track on the leader unless one is pending. Return a Failure if that isn't possible."""
        replica = self._replica
        history_id = make_history_id(replica.raft.origin, replica.node, replica.group, replica.wall_ms)
        bytes_max = SHARD_HISTORY_BYTES if isinstance(self._machine, Participant) else HISTORY_BYTES
        track = Track(history_id, bytes_max=bytes_max)
        if replica.full:
            return Failure(wire.DISK_FULL, f"node {replica.node} can't begin to track changes: {replica.full}")
        return None if self.pending else self._queue(track)

    @property
    def history_bytes(self) -> int:
        """The size of the history."""
        return 0 if self._machine.tracked is None else self._machine.tracked.history.size_bytes

    @property
    def revision(self) -> int:
        """The machine's current revision."""
        return self._machine.revision

    def compact(self, revision: int) -> None:
        """Queue a Compact if this replica leads and takes writes."""
        if not (self._is_replaying or self.is_paused):
            self._queue(Compact(revision))

    def read_clock(self) -> LeaseClock | None:
        """Return the up-to-date lease clock. Return None unless the replica leads and has applied all earlier terms."""
        replica, state, clock = self._replica, self._machine.tracked, self._clock
        raft = replica.raft
        if state is None or not raft.is_leader:
            return None
        is_new = False
        if clock is None or clock.term != raft.term:
            if self._is_replaying:
                return None
            clock, is_new = self._start_clock(state), True
        is_sole = replica.downtime.is_sole
        clock.advance(replica.now_ms, takes_renewals=raft.may_propose and not self.is_paused, is_sole=is_sole)
        if is_new and is_sole:
            self._record(clock.ms)
        return clock

    def _start_clock(self, state: TrackedState) -> LeaseClock:
        """Start the lease clock of this term from the replicated one, plus the downtime of a sole node."""
        replica, config = self._replica, self._replica.raft.config
        resumed_ms = None if self._reading is None else self._reading.lease_at(replica.now_ms)
        self.is_catching_up = resumed_ms is not None
        self._resumed_ms = resumed_ms or 0.0
        self._awaited_stamp_ms = replica.commands.stamp_ms(replica.now_ms, replica.wall_ms)
        self._clock = LeaseClock(
            replica.raft.term,
            max(state.leases.clock_ms, self._resumed_ms),
            replica.now_ms,
            interval_ms=config.heartbeat_interval_ms,
            stall_ms_max=config.election_timeout_min_ms,
        )
        return self._clock

    def update_reading(self) -> None:
        """On a sole node, record a new reading unless the last one still predicts the group's clocks."""
        replica, clock, last = self._replica, self.read_clock(), self._reading
        lease_ms = None if clock is None else clock.ms
        if last is not None and self._is_replaying:  # the start may yet fail, so the downtime is carried on
            lease_ms = last.lease_at(replica.now_ms)
        if (
            last is None
            or last.term != replica.raft.term
            or (last.lease_ms is None) != (lease_ms is None)
            or abs(replica.commands.stamp_ms(replica.now_ms, replica.wall_ms) - last.stamp_at(replica.now_ms)) > LEAP_MS
        ):
            self._record(lease_ms)

    def _record(self, lease_ms: float | None) -> None:
        """Record the present stamp together with `lease_ms`."""
        replica = self._replica
        stamp_ms = replica.commands.stamp_ms(replica.now_ms, replica.wall_ms)
        replica.downtime.record(replica.group, Reading(replica.raft.term, replica.now_ms, stamp_ms, lease_ms))

    @property
    def is_paused(self) -> bool:
        """Whether a merge, a full disk, a backup or a restore keeps this replica from taking writes."""
        replica = self._replica
        return bool(self.is_stopped or replica.full or replica.commands.pauses or replica.raft.configuration.needs_lift)

    @property
    def stall_ms(self) -> float:
        """The monotonic time from which a turn is so late that keys may have ended without a Tick."""
        return self.due_ms + self._replica.raft.config.heartbeat_interval_ms

    def advance(self) -> None:
        """Queue a Tick if one is due and the previous one has been applied, and set `due_ms` and `holds_reads`."""
        replica = self._replica
        if replica.now_ms >= self.stall_ms and not self.holds_reads:  # or repeated stalls would hold reads for good
            self._awaited_stamp_ms = replica.commands.stamp_ms(replica.now_ms, replica.wall_ms)
        self._tick_if_due()
        self.holds_reads = self.is_catching_up or self._awaits_expiry()

    def _awaits_expiry(self) -> bool:
        """Return whether a key has ended during the last outage or stall, and a Tick will soon show that."""
        state, clock, raft = self._machine.tracked, self._clock, self._replica.raft
        if self._machine.now_ms >= self._awaited_stamp_ms or state is None or clock is None:
            return False
        is_ticking = clock.is_running and clock.term == raft.term and raft.is_leader
        return is_ticking and 0 < state.next_expiry_ms() <= self._awaited_stamp_ms

    def _tick_if_due(self) -> None:
        """Queue a Tick if one is due and the previous one has been applied, and set `due_ms`."""
        replica, state, clock = self._replica, self._machine.tracked, self.read_clock()
        self.due_ms = inf
        if self.is_catching_up:
            lease = state and state.leases.next_to_expire()
            self.is_catching_up = bool(clock and clock.is_running and lease and lease.deadline_ms <= self._resumed_ms)
        if state is None:
            return
        tick_ms = inf if clock is None else self._tick_due_ms(state, clock)
        if tick_ms > replica.now_ms or state.expiring_total < self._covered_total:  # a split replaces the state
            self._covered_total = state.expiring_total
        if clock is None or tick_ms == inf:
            return
        self.due_ms = replica.now_ms + replica.raft.config.heartbeat_interval_ms  # a longer sleep would be a stall
        if tick_ms > replica.now_ms:
            self.due_ms = min(self.due_ms, tick_ms)
        elif clock.is_running and not self.pending:
            self._tick(state, clock)

    def _tick_due_ms(self, state: TrackedState, clock: LeaseClock) -> float:
        """Return the monotonic time at which the leases or the keys with a ttl need the next Tick."""
        replica, lease = self._replica, state.leases.next_to_expire()
        due_ms = inf if lease is None else clock.tick_due_ms(lease.deadline_ms)
        if expires_ms := state.next_expiry_ms():
            key_due_ms = replica.now_ms + (expires_ms - replica.commands.stamp_ms(replica.now_ms, replica.wall_ms))
            if state.is_expiry_blocked:
                key_due_ms = max(key_due_ms, clock.ticked_at_ms + _BLOCKED_RETRY_MS)
            due_ms = min(due_ms, key_due_ms)
        return due_ms

    def _tick(self, state: TrackedState, clock: LeaseClock) -> Failure | None:
        """Queue a Tick with the clock's reading unless an equal one is queued. Return a Failure under overload.

        While expiry lags, writers pay for what they add: a further Tick follows for each batch of new leases and
        expiring keys. One Tick per round trip would let large writes outrun expiry for good.
        """
        tick = Tick(clock.term, int(clock.ms))
        if tick != self._queued or not self._replica.intake.commands:
            if failure := self._queue(tick):
                return failure
            self._queued = tick
            clock.on_tick()
            while state.expiring_total - self._covered_total >= EXPIRIES_PER_TICK and not self._queue(tick):
                self._covered_total += EXPIRIES_PER_TICK
        return None

    def _queue(self, command: Track | Tick | Compact) -> Failure | None:
        """Add an own command to the intake. Return a Failure if even the reserve is used up."""
        replica, body = self._replica, encode_command(NO_SESSION, 0, 0, command)
        if reason := replica.intake.add_reserved(body, self._caller, replica.applied):
            return Failure(wire.OVERLOADED, reason)
        self.pending += 1
        return None

    def discard_replies(self, replies: list[Reply]) -> None:
        """Remove the replies to own commands. A command that failed is queued again when it is next needed."""
        kept = [reply for reply in replies if reply[0] != self._caller[0]]
        if len(kept) < len(replies):
            self.pending -= len(replies) - len(kept)
            self._queued = None
            replies[:] = kept
