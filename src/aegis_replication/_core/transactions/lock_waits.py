"""The queue of requests that wait in a replica for the locks of transactions.

Safety doesn't depend on this queue. The machine refuses any request that conflicts with a lock, and the client retries.
"""

from collections import Counter
from collections.abc import Sequence
from math import inf
from typing import Any, Final

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_results, reply_with
from aegis_replication._core.transactions.commands import Prepare, TransactionId, Vote
from aegis_replication._core.transactions.intents import Intents
from aegis_replication._core.transactions.message_sets import AnyCommand, AnyQuery
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication._keys.footprints import LockSet, locks_of
from aegis_replication.log import Entry
from aegis_replication.state_machine.base import Failure, SessionCommand

WAITERS_MAX: Final = 1_024
WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
"""How many requests, and bytes of them, may wait in one replica. Further ones are refused, and their clients pause."""

STUCK_MS: Final = 2_000.0
"""Requests don't wait for a lock of this age. They are refused at once, with an error that names the lock."""

PREPARE_WAIT_MS: Final = 500.0
"""A Prepare that has waited for so long goes back to its client instead of into the log. Otherwise each Prepare that a
dead client has left in the queue would lock the key for another second."""

_RETRY_MESSAGE: Final = "other transactions are waiting for these keys: try again"
_BATCH_DECODER: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_COMMAND_DECODER: Final = msgspec.msgpack.Decoder(SessionCommand[AnyCommand | None])
_QUERY_DECODER: Final = msgspec.msgpack.Decoder(AnyQuery)
_INSPECTED_RESULT_TYPES: Final = frozenset((Failure, Vote))


def decode_command(body: bytes) -> SessionCommand[Any]:
    """Decode the command of a waiter."""
    return _COMMAND_DECODER.decode(body)


class Waiter(msgspec.Struct, gc=False):
    """A request that waits. It has had no effect so far."""

    caller: Caller
    body: bytes
    locks: LockSet
    is_read: bool = False
    is_prepare: bool = False
    lease_ms: float = inf  # for a read: when its read lease ends
    holder: TransactionId | None = None  # the transaction that blocked the request at the last check
    since_ms: float = inf  # when `update_ages` first saw it


class LockWaits:
    """The requests that wait for locks in one replica of a shard, and the ages of its unresolved transactions.

    A Prepare queues behind the waiters that it conflicts with. Otherwise a stream of transactions could keep a key
    locked forever, or some key of a range.
    """

    def __init__(self, intents: Intents) -> None:
        self.intents = intents
        self.due_ms = inf  # no timer is needed: the resolver wakes a replica that has waiters
        self.waiters: list[Waiter] = []
        # The commands up to this entry were authorized by earlier access rules. If a lock blocks one, it doesn't wait:
        # its client sends it again, and it is checked again.
        self.refuses_until = 0
        # What all waiters touch, and the bytes of their requests.
        self._requested_locks = LockSet()
        self._size_bytes = 0
        # `intents.releases` when the waiters were last looked at; None: they must be looked at in any case.
        self._releases: int | None = None
        # When `update_ages` first saw each transaction. Followers note it, too: a new leader doesn't wait again.
        self._since_ms: dict[TransactionId, float] = {}
        self._now_ms = 0.0
        self._stuck: set[TransactionId] = set()
        # For metrics: the votes that this replica has sent as leader, by verdict, and how often a request had to wait.
        self.votes: Counter[str] = Counter()
        self.waited = 0

    # --- ages ---

    def update_ages(self, now_ms: float) -> None:
        """Record which transactions are unresolved, and which of their locks are stuck."""
        intents, known, self._now_ms = self.intents, self._since_ms, now_ms
        self._since_ms = {each: known.get(each, now_ms) for each in (*intents.prepared, *intents.records)}
        self._stuck = {each for each in intents.prepared if self.age_ms(each) >= STUCK_MS}
        for waiter in self.waiters:
            waiter.since_ms = min(waiter.since_ms, now_ms)
        if self._stuck:
            self._releases = None

    def age_ms(self, transaction: TransactionId) -> float:
        """Return how long a transaction had been unresolved on this replica at the last `update_ages`."""
        return self._now_ms - self._since_ms.get(transaction, self._now_ms)

    def oldest_lock(self) -> tuple[TransactionId | None, float]:
        """Return the transaction that was prepared first and its age in ms; None and 0 if none is prepared."""
        oldest = next(iter(self.intents.prepared), None)
        return oldest, 0.0 if oldest is None else self.age_ms(oldest)

    # --- queueing ---

    def answer(self, entry: Entry, callers: Sequence[Caller], results: Sequence[Any], replies: list[Reply]) -> None:
        """Reply to the callers of an applied entry, except those whose commands were blocked by a lock and can wait."""
        if _INSPECTED_RESULT_TYPES.isdisjoint(map(type, results)):
            reply_results(callers, results, replies)
            return
        for caller, result, command in zip(callers, results, _BATCH_DECODER.decode(entry.payload), strict=True):
            if type(result) is Vote:
                self.votes[result.verdict] += 1
            elif is_locked(result) and entry.index > self.refuses_until:
                asked: Any = _COMMAND_DECODER.decode(command).body
                if self._add(Waiter(caller, bytes(command), locks_of(asked), is_prepare=type(asked) is Prepare)):
                    continue
            reply_results((caller,), (result,), replies)

    def queue_read(self, caller: Caller, query: bytes, lease_ms: float) -> bool:
        """Queue a confirmed read that is blocked by a lock. Return False if it must be refused instead."""
        return self._add(Waiter(caller, query, locks_of(_QUERY_DECODER.decode(query)), is_read=True, lease_ms=lease_ms))

    def hold_back(self, command: SessionCommand[Any], body: bytes, caller: Caller, replies: list[Reply]) -> bool:
        """Queue or answer a new command if it is a Prepare that would overtake a waiter; returns whether it is."""
        asked = command.body
        if not self.waiters or type(asked) is not Prepare or asked.transaction in self.intents.prepared:
            return False
        locks = locks_of(asked)
        if not locks.conflicts(self._requested_locks):
            return False
        if not asked.may_wait:
            self.votes["locked"] += 1
            reply_results((caller,), (Vote("locked"),), replies)
        elif not self._add(Waiter(caller, body, locks, is_prepare=True)):
            replies.append(reply_with(caller, wire.REFUSED, _RETRY_MESSAGE))
        return True

    def _add(self, waiter: Waiter) -> bool:
        """Queue a request and return True, unless too many wait or its lock is stuck."""
        waiter.holder = self.intents.holder(waiter.locks)
        if len(self.waiters) >= WAITERS_MAX or self._size_bytes >= WAITING_BYTES_MAX or waiter.holder in self._stuck:
            return False
        if waiter.holder is None:  # a later command of the same entry may have released the lock
            self._releases = None
        self.waited += 1
        self._queue(waiter)
        return True

    def _queue(self, waiter: Waiter) -> None:
        """Put a waiter at the end of the queue."""
        assert len(self.waiters) < WAITERS_MAX, f"{waiter.caller} joins a full queue of {len(self.waiters)}"
        self.waiters.append(waiter)
        self._requested_locks.add(waiter.locks)
        self._size_bytes += len(waiter.body)

    # --- resuming ---

    def take_ready(self, replies: list[Reply]) -> list[Waiter]:
        """Remove and return the waiters that are to be tried again: their keys are free, or their lock is stuck."""
        intents = self.intents
        if self._releases == intents.releases:
            return []
        self._releases, ready = intents.releases, []
        for waiter in self.take_all():
            if waiter.holder not in intents.prepared:
                waiter.holder = intents.holder(waiter.locks)
            is_blocked = waiter.holder is not None or (
                waiter.is_prepare and waiter.locks.conflicts(self._requested_locks)
            )
            if is_blocked and waiter.holder not in self._stuck:
                self._queue(waiter)
            elif waiter.is_prepare and self._now_ms - waiter.since_ms >= PREPARE_WAIT_MS:
                replies.append(reply_with(waiter.caller, wire.REFUSED, _RETRY_MESSAGE))
            else:
                ready.append(waiter)
        return ready

    def take_all(self) -> list[Waiter]:
        """Remove and return all waiters."""
        waiters, self.waiters, self._requested_locks, self._size_bytes = self.waiters, [], LockSet(), 0
        return waiters
