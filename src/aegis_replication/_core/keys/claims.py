"""The claims that wait on a leader for the jobs of queues.

The leader finds the available jobs, and logs as many claims as these need. It moves the `start` of each claim to its
first job, so that no replica steps over the jobs in flight. Safety doesn't depend on this: the machine checks each job.

After an outage, the leader also narrows the `end` or `count` of each claim, so that it can't reach a job whose worker
has had no time to extend its claim. See outages.py.
"""

from collections.abc import Sequence
from math import inf
from typing import Final, TypeAlias

from msgspec.structs import replace

from aegis_replication._core.keys.outages import Grace, Outages
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_with
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions.lock_waits import Waiter
from aegis_replication._keys.footprints import LockSet
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.queues import (
    CLAIM_COST_MAX,
    JOBS_PER_CLAIM_MAX,
    Claim,
    Claimed,
    JobScan,
    decode_job,
    note_root,
)
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.commands import encode_command
from aegis_replication.state_machine.sessions import has_result
from aegis_replication.state_machine.store import Change

CLAIMS_MAX: Final = 10_000  # waiting claims and their queues, in one replica
_HELD_BYTES_MAX: Final = 4_096  # a larger claim doesn't wait
_IDLE_MS: Final = 1_000.0  # a queue is forgotten this long after its last claim

_Jobs: TypeAlias = Sequence[tuple[bytes, int, bytes]]  # from `JobScan.take`


def _confined(claim: Claim, found: _Jobs) -> Claim:
    """Return `claim` with the range of the jobs that were `found`, or with a count of 0 if there are none."""
    return replace(claim, start=found[0][0], end=found[-1][0] + b"\0") if found else replace(claim, count=0)


class _Queue:
    """The claims that wait for one range of jobs, and what the leader knows about that range."""

    def __init__(self, claim: Claim, barrier: int) -> None:
        self.prefix, self.start, self.end = claim.prefix, claim.start, claim.end
        self.claims: dict[object, tuple[Caller, SessionCommand[Claim], float]] = {}  # each with its deadline
        self.barrier = barrier  # no claim is logged before this entry is applied, which may take the same jobs
        self.cursor, self.lapse_ms = claim.start, inf  # no lower job is available before the stamps reach `lapse_ms`
        self.review_ms = self.wake_ms = 0.0  # when to check the deadlines; when to do that or look for jobs
        self.visibility_ms = claim.visibility_ms  # of the newest claim. A job doesn't record that of its own.
        self.grace: Grace | None = None  # as of the last scan
        self.is_behind = False  # whether the last scan has left both claims and jobs


class Claims:
    """The WaitQueue for Claim commands. It observes the machine's writes only while it follows a queue."""

    def __init__(self, replica: Replica, machine: KeyValueMachine, outages: Outages) -> None:
        self._replica, self._machine, self._sessions = replica, machine, replica.commands.parts.sessions
        self._outages = outages
        self.waiters: dict[bytes, _Queue] = {}  # by prefix
        self._prefix_lengths: set[int] = set()
        self._changed: dict[_Queue, None] = {}  # the queues to serve next, in a deterministic order
        self._claim_count, self.due_ms, self._wake_ms = 0, inf, inf

    def hold_back(self, command: SessionCommand[Claim], body: bytes, caller: Caller, replies: list[Reply]) -> bool:
        """Queue, log or refuse a Claim, and return True. Claims ignore reservations."""
        replica, claim = self._replica, command.body
        if (queue := self.waiters.get(claim.prefix)) is None:
            queue = _Queue(claim, replica.last_admitted)
            note_root(self._machine.queue_roots, claim)  # a claim that only waits is never applied
        name, deadline_ms = command[:2] if command.session else caller, replica.now_ms + claim.wait_ms
        # A client withdraws a claim by sending it again with a count of 0, and expects one reply for both.
        if name in queue.claims and (earlier := self._remove(queue, name)[0]) != caller:
            replies.append(reply_with(earlier, wire.DROPPED, "the claim was sent again"))
        is_unusual = len(body) > _HELD_BYTES_MAX or (queue.start, queue.end) != (claim.start, claim.end)
        if not claim.count or has_result(self._sessions, command):
            replica.admit(body, caller, replies)
        elif is_unusual:
            self._log_unusual(command, body, caller, replies)
        elif self._claim_count + len(self.waiters) >= CLAIMS_MAX:
            replies.append(reply_with(caller, wire.OVERLOADED, "too many workers wait for jobs: use fewer workers"))
        else:
            if not self.waiters:
                self._machine.observe(self._on_written)
            self.waiters[claim.prefix], self._changed[queue] = queue, None
            self._prefix_lengths.add(len(claim.prefix))
            queue.claims[name] = caller, command, deadline_ms
            if queue.grace and claim.visibility_ms < queue.visibility_ms:
                queue.lapse_ms = 0.0  # the spared jobs may be available sooner
            queue.visibility_ms = claim.visibility_ms
            self._claim_count += 1
            # An earlier attempt of this claim may be in the entries up to the barrier.
            queue.review_ms = min(queue.review_ms, deadline_ms) if replica.applied >= queue.barrier else 0.0
        return True

    def _log_unusual(self, command: SessionCommand[Claim], body: bytes, caller: Caller, replies: list[Reply]) -> None:
        """Log a claim that can't wait. After an outage, confine it to the first run of available jobs."""
        replica, claim = self._replica, command.body
        if grace := self._outages.grace(claim.visibility_ms):
            # Until then, the state may lack claims that an earlier leader has granted.
            if not replica.commands.status.is_between_entries or not self._outages.is_up:
                replies.append(reply_with(caller, wire.REFUSED, "the group is recovering from an outage: send again"))
                return
            stamp_ms = replica.commands.stamp_ms(replica.now_ms, replica.wall_ms)
            scan = JobScan(self._machine, claim.prefix, claim.start, claim.end, stamp_ms, grace.since_ms)
            body = encode_command(*command[:3], _confined(claim, scan.take(JOBS_PER_CLAIM_MAX)))
        replica.admit(body, caller, replies)

    def _on_written(self, version: int, changes: Sequence[Change]) -> None:
        """Update the queues in which a command has written jobs."""
        for key, _, item in changes:
            for length in self._prefix_lengths:
                if item and (prefix := key[:length]) in self.waiters:
                    queue, until_ms = self.waiters[prefix], decode_job(item[0])[1]
                    self._changed[queue] = None
                    if until_ms > self._machine.now_ms:
                        queue.lapse_ms = min(queue.lapse_ms, until_ms)
                    elif queue.start <= key < queue.cursor:
                        queue.cursor = key

    def take_ready(self, replies: list[Reply]) -> list[Waiter]:
        """Log the claims for which there are jobs, and answer those that have timed out. Return no waiters."""
        replica, self.due_ms = self._replica, inf
        if replica.commands.status.is_between_entries:
            if replica.now_ms >= self._wake_ms:
                queues = self.waiters.values()
                self._changed |= {each: None for each in queues if each.wake_ms <= replica.now_ms}
                self._wake_ms = min([each.wake_ms for each in queues if each not in self._changed], default=inf)
            for queue in [*self._changed]:
                if replica.applied >= min(queue.barrier, replica.last_admitted):  # the entry may never be appended
                    del self._changed[queue]
                    self._serve(queue, replies)
            self.due_ms = self._wake_ms
        return []

    def _serve(self, queue: _Queue, replies: list[Reply]) -> None:
        """Release the claims of one queue that can proceed, and schedule the next look. Forget an idle queue."""
        now_ms, pause_ms = self._replica.now_ms, inf
        if queue.claims:
            stamp_ms = self._replica.commands.stamp_ms(now_ms, self._replica.wall_ms)
            queue.grace = self._outages.grace(queue.visibility_ms)
            pause_ms = self._assign(queue, stamp_ms, replies) - stamp_ms
            if now_ms >= queue.review_ms and not queue.is_behind:
                self._review(queue, stamp_ms, replies)
            if not queue.claims:
                queue.review_ms, pause_ms = now_ms + _IDLE_MS, inf
        elif now_ms >= queue.review_ms:
            del self.waiters[queue.prefix]
            if not self.waiters:
                self.take_all()
        queue.wake_ms = min(queue.review_ms, now_ms + pause_ms)
        self._wake_ms = min(self._wake_ms, queue.wake_ms)

    def _assign(self, queue: _Queue, stamp_ms: int, replies: list[Reply]) -> float:
        """Log claims for the available jobs, and return the stamp at which more may be available."""
        if stamp_ms >= queue.lapse_ms:
            queue.cursor, queue.lapse_ms = queue.start, inf
        grace = queue.grace
        spares_after_ms = None if grace is None else grace.since_ms
        scan, starts = JobScan(self._machine, queue.prefix, queue.cursor, queue.end, stamp_ms, spares_after_ms), []
        while queue.claims and scan.cost < CLAIM_COST_MAX:
            # While jobs are scarce, the newest claim goes first: its caller is the most likely to be still waiting.
            name = next(iter(queue.claims) if queue.is_behind else reversed(queue.claims))
            if not (found := scan.take(queue.claims[name][1].body.count)):
                break
            starts.append(found[0][0])
            self._log(queue, name, found, replies)
        queue.cursor = starts[0] if starts else scan.position  # a logged claim may yet be refused
        queue.lapse_ms = min(queue.lapse_ms, scan.lapse_ms)
        if grace and scan.spared_ms:
            queue.lapse_ms = min(queue.lapse_ms, stamp_ms + grace.left_ms)
            # An outage counts from the last stamp before it. Unless an entry shows that these claims have lapsed, each
            # further outage would spare them anew. An empty claim is such an entry, and its client asks again.
            has_entry = self._replica.raft.log.last_stamp >> 16 >= scan.spared_ms or self._replica.intake.commands
            if queue.claims and not has_entry:
                self._log(queue, next(iter(queue.claims)), (), replies)
        queue.is_behind = bool(queue.claims) and not scan.is_finished
        return stamp_ms if queue.is_behind else min(queue.lapse_ms, scan.due_ms)

    def _review(self, queue: _Queue, stamp_ms: int, replies: list[Reply]) -> None:
        """Log the claims that don't wait or have a result already, and answer those that have timed out."""
        for name, (caller, command, deadline_ms) in list(queue.claims.items()):
            if not command.body.wait_ms or has_result(self._sessions, command):
                self._log(queue, name, (), replies)
            elif deadline_ms <= self._replica.now_ms:
                self._remove(queue, name)
                replies.append(reply_with(caller, wire.OK, Claimed(stamp_ms)))
        queue.review_ms = min([deadline_ms for _, _, deadline_ms in queue.claims.values()], default=inf)

    def _log(self, queue: _Queue, name: object, found: _Jobs, replies: list[Reply]) -> None:
        """Queue a waiting claim for the log, with a range that begins at the jobs that were `found` for it."""
        caller, (session, sequence, floor, claim), _ = self._remove(queue, name)
        claim = _confined(claim, found) if queue.grace else replace(claim, start=found[0][0] if found else queue.cursor)
        self._replica.admit(encode_command(session, sequence, floor, claim), caller, replies)
        queue.barrier, self._changed[queue] = self._replica.last_admitted, None

    def _remove(self, queue: _Queue, name: object) -> tuple[Caller, SessionCommand[Claim], float]:
        """Remove and return a waiting claim."""
        self._claim_count -= 1
        return queue.claims.pop(name)

    def drop_connection(self, connection: int) -> None:
        """Remove the waiting claims of a connection that has closed."""
        for queue in self.waiters.values():
            for name in [name for name, (caller, _, _) in queue.claims.items() if caller[0] == connection]:
                self._remove(queue, name)

    def take_all(self) -> list[Waiter]:
        """Remove and return all waiters, and forget all queues."""
        held = [Waiter(each[0], b"", LockSet()) for queue in self.waiters.values() for each in queue.claims.values()]
        if self._prefix_lengths:
            self._machine.observe(None)
        self.waiters, self._changed, self._prefix_lengths, self._claim_count = {}, {}, set(), 0
        return held
