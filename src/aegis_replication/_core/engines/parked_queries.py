"""The queries of a storage engine that have raised NotYet, and wait for later commands.

A parked query has been confirmed, and has passed the check for a transaction's hold. So any later state may answer it.
A wait may end early for any reason, because the client then asks again.
"""

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple

import msgspec

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_result, reply_with
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication._core.replica.machine_tasks import MachineTasks
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication.errors import NotYet
from aegis_replication.state_machine._requests import HOLD_SECONDS, MAY_WAIT
from aegis_replication.state_machine.base import FAILED, Failure
from aegis_replication.state_machine.own import ENVELOPE_PREFIXES

PARKED_MAX: Final = 10_000
PARKED_BYTES_MAX: Final = 4 * 1024 * 1024

_SHARE: Final = 0.03  # of one thread's time, for reruns that raise NotYet again
_BURST_MS: Final = 500.0  # of unused time, whose share may be taken at once
_QUERIES_PER_TASK: Final = 256

_POLL_PREFIX: Final = tuple(envelope + MAY_WAIT for envelope in ENVELOPE_PREFIXES)  # any one of these
_NOT_YET_PREFIX: Final = msgspec.msgpack.encode((NotYet._KIND, ""))[:-1]
_DROPPED: Final = Failure(wire.DROPPED, "the query couldn't run again: send it again")


class _Parked(NamedTuple):
    """A query that waits."""

    query: bytes
    refusal: Failure  # its first result, which is sent at `until_ms`
    size_bytes: int  # of both
    until_ms: float


class ParkedQueries:
    """Runs parked queries again after each change, in turn, and in one task at a time."""

    def __init__(self, replica: Replica, tasks: MachineTasks) -> None:
        self._replica, self._tasks = replica, tasks
        self.all: OrderedDict[Caller, _Parked] = OrderedDict()  # in the order in which their waits end
        self._bytes = 0
        # Those that have seen the entry `_applied`, and the others, in the order of their next run.
        self._current: dict[Caller, None] = {}
        self._outdated: dict[Caller, None] = {}
        self._applied: LogIndex = 0
        self._is_running = False
        self._next_run_ms = -inf

    def park(self, caller: Caller, query: bytes, result: Failure, seen: LogIndex) -> bool:
        """Keep a query that has run on the entry `seen`. Return False if its `result` is to be sent instead."""
        if not (_is_not_yet(result) and may_park(query)):
            return False
        size_bytes = len(query) + len(result.detail)
        if len(self.all) >= PARKED_MAX or self._bytes + size_bytes > PARKED_BYTES_MAX or caller in self.all:
            return False
        self.all[caller] = _Parked(query, result, size_bytes, self._replica.now_ms + 1000 * HOLD_SECONDS)
        self._bytes += size_bytes
        self._note_changes()
        self._queue(caller, seen)
        return True

    def _note_changes(self) -> None:
        """Make all queries due if an entry has been applied."""
        if (applied := self._replica.commands.applied) != self._applied:
            self._outdated |= self._current
            self._applied, self._current = applied, {}

    def _queue(self, caller: Caller, seen: LogIndex) -> None:
        """Let a query wait for its next run. An entry that was applied during its last one makes that due."""
        (self._current if seen == self._applied else self._outdated)[caller] = None

    def _answer(self, caller: Caller, result: Any) -> Reply:
        """Forget a parked query, and return its reply."""
        self._bytes -= self.all.pop(caller).size_bytes
        self._current.pop(caller, None)
        self._outdated.pop(caller, None)
        return reply_result(caller, result)

    def abandon(self, callers: Iterable[Caller]) -> None:
        """Let the next `advance` end the waits of `callers`, who have given up. A port expects a reply to each."""
        for caller in callers:
            if caller in self.all:
                self.all[caller] = self.all[caller]._replace(until_ms=-inf)
                self.all.move_to_end(caller, last=False)

    def drop_all(self) -> list[Caller]:
        """Forget all parked queries, and return their callers. The results of a running task are discarded."""
        callers = [*self.all]
        self.all, self._current, self._outdated, self._bytes = OrderedDict(), {}, {}, 0
        return callers

    def advance(self, replies: list[Reply]) -> float:
        """End the waits that are over, and start the next runs. Return when to call this again."""
        replica = self._replica
        is_cut_off = replica.raft.leader is None or (replica.full and not replica.raft.is_leader)
        if is_cut_off or replica.halted or not self._tasks.is_loaded:
            why = f"node {replica.node} applies no commands now: wait at another node"
            replies.extend(reply_with(caller, wire.DROPPED, why) for caller in self.drop_all())
        due_ms = self._expire(replies)
        self._note_changes()
        if not self._outdated or self._is_running:
            return due_ms
        if replica.now_ms < self._next_run_ms:
            return min(due_ms, self._next_run_ms)
        batch = {caller: self.all[caller] for caller in islice(self._outdated, _QUERIES_PER_TASK)}
        self._is_running = True
        queries = [(caller, each.query) for caller, each in batch.items()]
        self._tasks.start_reruns(queries, partial(self._on_done, batch, self._applied))
        return due_ms

    def _expire(self, replies: list[Reply]) -> float:
        """End the waits whose time is up, and return when the next one ends."""
        while self.all:
            caller, parked = next(iter(self.all.items()))
            if parked.until_ms > self._replica.now_ms:
                return parked.until_ms
            replies.append(self._answer(caller, parked.refusal))
        return inf

    def _on_done(self, batch: dict[Caller, _Parked], seen: LogIndex, event: MachineTaskDone, effects: Effects) -> None:
        """Answer the queries that have returned. Those for which the task had no time stay first in line."""
        results, unanswered = event.value if event.error is None else [_DROPPED] * len(batch), 0
        for (caller, parked), result in zip(batch.items(), results, strict=False):
            if self.all.get(caller) is not parked:
                continue
            if _is_not_yet(result):
                unanswered += 1
                del self._outdated[caller]
                self._queue(caller, seen)
            else:
                effects.replies.append(self._answer(caller, result))
        pause_ms = event.took_ms * unanswered / len(results) / _SHARE
        self._next_run_ms = max(self._next_run_ms, event.taken_ms - _BURST_MS) + pause_ms
        self._is_running = False


def may_park(query: bytes) -> bool:
    """Return whether a query's client lets it wait on the node."""
    return query.removeprefix(IGNORING_LOCKS).startswith(_POLL_PREFIX)


def _is_not_yet(result: Any) -> bool:
    """Return whether `result` is that of a handler which has raised NotYet."""
    is_failed = type(result) is Failure and result.status == FAILED and type(result.detail) is msgspec.Raw
    return is_failed and bytes(result.detail).startswith(_NOT_YET_PREFIX)
