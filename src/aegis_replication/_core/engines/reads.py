"""The reads of a machine that runs in threads."""

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

import msgspec

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.engines.parked_queries import ParkedQueries, may_park
from aegis_replication._core.engines.transactions import EngineTransactions
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_invalid, reply_result, reply_with
from aegis_replication._core.replica.effects import Effects, ItemOutcome
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication._core.replica.reads import Query, Reads
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication.errors import InvalidArgument, Overloaded
from aegis_replication.state_machine.base import Failure

EARLY_ROUNDS_MAX: Final = 2
"""The most rounds that may be pending when the reads of the last one start early. A busy client causes two."""

WITHHELD_BYTES_MAX: Final = 256 * 1024
"""The size of a round's withheld results, above which further ones are discarded."""


class _EarlyReads(list[Query]):
    """The reads of one round, which have started before its end."""

    def __init__(self, queries: list[Query], seen: LogIndex) -> None:
        super().__init__(queries)
        self.seen = seen  # the applied entry at their start
        self.is_confirmed = False
        self.withheld: list[MachineTaskDone] = []  # the outcomes until then
        self.withheld_bytes = 0
        self.discarded: list[Query] = []  # whose outcomes had no room, so that they must run again

    def needs_turn(self) -> bool:
        """Return False if an outcome would only be withheld. Several need a turn even then, which limits their size."""
        return self.is_confirmed or len(self) > 1


class ThreadedReads(Reads):
    """Starts one task for the confirmed reads whose entry is applied. Each counts against the limits until it has run.

    A read may see later entries too. Those are committed, so every read that begins after its reply waits for them.

    A leader's reads may start *early*, during the round that confirms them. Their outcomes are withheld until its end.
    """

    def __init__(self, replica: Replica, limits: ReplicaLimits, waits: EngineTransactions | None) -> None:
        super().__init__(replica.raft, replica.machine, limits, None)
        assert replica.commands.tasks is not None, f"the machine of group {replica.group} isn't threaded"
        self._commands, self._tasks, self._waits = replica.commands, replica.commands.tasks, waits
        self._any_age_prefix = b"" if waits is None else IGNORING_LOCKS
        self._started: dict[Caller, Query] = {}
        self._awaited: set[Caller] = set()  # the callers of pending reads who haven't given up
        self.parked = ParkedQueries(replica, self._tasks)

    def add(self, kind: int, body: bytes, caller: Caller, effects: Effects) -> None:
        """Do as `Reads.add`, and note that the caller waits."""
        count = self.count
        super().add(kind, body, caller, effects)
        if self.count > count:
            self._awaited.add(caller)

    def request_confirmation(self, applied: LogIndex, now_ms: float, effects: Effects) -> list[Caller]:
        """Do as `Reads.request_confirmation`, and start reads early."""
        queries, lost = self._leader_only, super().request_confirmation(applied, now_ms, effects)
        self._start_early(queries, effects)
        return lost

    def take_for_round(self, effects: Effects) -> bool:
        """Do as `Reads.take_for_round`, and start reads early."""
        queries, is_taken = self._leader_only, super().take_for_round(effects)
        self._start_early(queries, effects)
        return is_taken

    def _start_early(self, queries: list[Query], effects: Effects) -> None:
        """Start `queries` if they have just got a round for themselves, and need to wait for nothing else."""
        raft, confirming, applied = self._raft, self._confirming, self._commands.applied
        if not 0 < len(confirming) <= EARLY_ROUNDS_MAX or confirming[ticket := max(confirming)] is not queries:
            return
        if raft.configurations.current.lease_ms or raft.is_sole_leader:  # Raft confirms them within this turn
            return
        if any(may_park(body) for _, body in queries):  # `_serve` comes too late in a turn to park one
            return
        if self._has_all_commits(applied) and not self._is_held():
            confirming[ticket] = early = _EarlyReads(queries, applied)
            is_wanted, then = partial(self._is_wanted, inf), partial(self._on_early_done, early)
            self._tasks.start_queries(queries, is_wanted, then, early.needs_turn)
            self._tasks.collect(effects)  # a shard begins its round without a turn

    def _has_all_commits(self, applied: LogIndex) -> bool:
        """Return whether the state has every committed entry, provided that this replica is still the leader."""
        return self._tasks.is_loaded and applied == self._raft.log.committed and self._leads_with(applied)

    def _is_held(self) -> bool:
        """Return whether a transaction holds the shard."""
        return bool(self._waits and self._waits.participant.published.prepared)

    def _on_early_done(self, early: _EarlyReads, event: MachineTaskDone, effects: Effects) -> None:
        """Answer early reads if they are confirmed, or else withhold their outcomes."""
        if early.is_confirmed:
            self._on_done(inf, early.seen, event, effects)
        elif early.withheld_bytes < WITHHELD_BYTES_MAX:
            early.withheld.append(event)
            early.withheld_bytes += sum(len(result) for _, result, _ in event.value if type(result) is msgspec.Raw)
        else:
            early.discarded += (query for query, _, _ in event.value)

    def _confirm_early(self, early: _EarlyReads, effects: Effects) -> None:
        """Treat early reads like any started ones, and answer those that have ended. Leave the discarded ones."""
        early.is_confirmed, discarded = True, {caller for caller, _ in early.discarded}
        self._started |= {query[0]: query for query in early if query[0] not in discarded}
        early[:] = early.discarded
        while early.withheld:
            self._on_done(inf, early.seen, early.withheld.pop(0), effects)

    def abandon(self, connection: int, number: int | None) -> None:
        """Keep a read from starting, because its caller has given up. None stands for all reads of the connection."""
        if number is None:
            self._awaited -= {caller for caller in self._awaited if caller[0] == connection}
            self.parked.abandon([caller for caller in self.parked.all if caller[0] == connection])
        else:
            self._awaited.discard((connection, number))
            self.parked.abandon([(connection, number)])

    def _release(self, queries: Sequence[Query]) -> None:
        """Stop counting `queries`, and forget their callers."""
        super()._release(queries)
        self._awaited.difference_update(caller for caller, _ in queries)

    def _is_wanted(self, until_ms: float, query: Query, taken_ms: float) -> bool:
        """In any thread: return whether a query's result would be sent to a caller who waits for it."""
        return taken_ms < until_ms and query[0] in self._awaited

    def _serve(
        self, queries: list[Query], effects: Effects, replies: list[Reply], left_bytes: int, until_ms: float = inf
    ) -> tuple[int, int]:
        """Start all `queries`, and remove them from the list, like parked ones."""
        if type(queries) is _EarlyReads:
            self._confirm_early(queries, effects)
        waits, starting = self._waits, []
        for query in queries:
            if waits and waits.participant.published.prepared and (refusal := waits.refusal_of(query[1])):
                if waits.queue_read(*query, until_ms):
                    super()._release([query])  # its caller still waits
                else:
                    self._release([query])
                    effects.replies.append(reply_result(query[0], refusal))
            elif self._tasks.is_loaded:
                self._started[query[0]] = query
                starting.append(query)
            else:
                self._release([query])
                effects.replies.append(reply_with(query[0], wire.REFUSED, "this node is loading its state: try again"))
        if starting:
            is_wanted = partial(self._is_wanted, until_ms)
            self._tasks.start_queries(starting, is_wanted, partial(self._on_done, until_ms, self._applied))
        queries.clear()
        return 0, left_bytes

    def _on_done(self, until_ms: float, seen: LogIndex, event: MachineTaskDone, effects: Effects) -> None:
        """Answer or park reads. Their lease must have held when the host took the task, however long that lasts."""
        outcomes: list[ItemOutcome] = event.value
        replies, fault = effects.replies, None
        for query, result, error in outcomes:
            caller, body = query
            self.count -= 1
            self._bytes -= len(body)
            if self._started.get(caller) is not query:
                continue
            del self._started[caller]
            if caller not in self._awaited:  # a client port expects a reply to each request
                replies.append(reply_with(caller, wire.DROPPED, "the caller has given up"))
            elif event.taken_ms >= until_ms:
                self.confirm_by_round([(caller, body.removeprefix(IGNORING_LOCKS))])  # it may have missed a holder
                continue
            elif error is None:
                if type(result) is not Failure or not self.parked.park(caller, body, result, seen):
                    replies.append(reply_result(caller, result))
            elif isinstance(error, Overloaded):
                replies.append(reply_with(caller, wire.OVERLOADED, str(error)))
            elif isinstance(error, InvalidArgument):
                replies.append(reply_invalid(caller, error))
            elif fault is None:
                fault = error
            self._awaited.discard(caller)
        if fault is not None:  # only now, so that the other reads have their replies
            raise fault

    def drop_all(self) -> list[Caller]:
        """Remove all reads, and return their callers. The answers of running tasks are discarded."""
        started, self._started = self._started, {}
        self._awaited.clear()
        return [*super().drop_all(), *started, *self.parked.drop_all()]

    def drop_leader_reads(self) -> list[Caller]:
        """Also remove the parked queries, because the next leader applies commands first."""
        return [*super().drop_leader_reads(), *self.parked.drop_all()]
