"""The replica's part in queries of the tracked state: it completes their results, or parks them until they have one."""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from aegis_replication._core.keys.polls import POLL_BYTES_MAX, POLLS_MAX, Polls
from aegis_replication._core.keys.ticking import Ticker
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller
from aegis_replication._core.replica.reads import PARKED
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication._keys.coordination.state import NOT_TRACKED
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.state_machine.base import Failure
from aegis_replication.state_machine.coordination import (
    ChangePage,
    Changes,
    Header,
    LeasePage,
    PastResult,
    Selection,
    TrackingReport,
)
from aegis_replication.state_machine.txn import TxnResult

REVIEWED_RESULTS: Final = frozenset((ChangePage, Selection, PastResult, LeasePage, TrackingReport, TxnResult, Failure))
"""The types of the results that pass through `Watches.complete_or_park`."""

_CHANGES_DECODER: Final = msgspec.msgpack.Decoder(Changes)
_TOO_MANY_POLLS: Final = Failure(
    wire.OVERLOADED, "too many watches are pending on this replica: use another node, or fewer watches"
)
_HISTORY_NOT_READY: Final = Failure(
    wire.REFUSED, "the group's history is not ready yet after a restore or recovery: try again"
)


class Watches:
    """The queries of one replica that wait for a change, or for tracking to begin."""

    def __init__(self, replica: Replica, machine: KeyValueMachine, ticker: Ticker) -> None:
        self._replica, self.machine, self._ticker = replica, machine, ticker
        self.polls = Polls()
        self._term = 0  # in which the parked polls arrived
        # The queries that wait for a pending Track, and their total size.
        self.awaiting_tracking: list[tuple[Caller, bytes]] = []
        self._awaiting_tracking_bytes = 0

    def complete_or_park(self, caller: Caller, body: bytes, result: Any) -> Any:
        """Return what the caller is sent for the machine's `result`, or PARKED."""
        replica, state = self._replica, self.machine.tracked
        if result is NOT_TRACKED:
            return self._await_tracking(caller, body)
        if type(result) is Failure and result.status != wire.COMPACTED:
            return result
        if state is not None and self._awaits_lift():
            return _HISTORY_NOT_READY  # the lift is about to replace the history and its id
        if type(result) is Failure:
            return result
        if state and type(result) is ChangePage and not result.changes and result.next_revision > self.machine.revision:
            query = _CHANGES_DECODER.decode(body.removeprefix(IGNORING_LOCKS))
            if query.wait_ms and replica.raft.leader is None:  # after an empty page, the client would poll in a loop
                return Failure(wire.NOT_LEADER, replica.leader_hint())
            if query.wait_ms:
                if not self.polls.parked:
                    self._term = replica.raft.term
                is_parked = self.polls.park(caller, query, state.history, self.machine.revision, replica.now_ms)
                return PARKED if is_parked else _TOO_MANY_POLLS
        if type(result) is Selection:  # after a snapshot, the machine doesn't know the format
            result = replace(result, entry_format=replica.raft.configuration.format)
        return replace(result, header=self._update(result.header))

    def _awaits_lift(self) -> bool:
        """Return whether the group needs a revision lift that this replica may not have applied yet."""
        held = self._replica.raft.configurations
        return held.current.needs_lift or (self._replica.applied < held.index and held.before(held.index).needs_lift)

    def _update(self, header: Header) -> Header:
        """Return `header` with the replica's term and the current readings of its clocks."""
        replica, clock = self._replica, self._ticker.read_clock()
        return replace(
            header,
            term=replica.raft.term,
            now_ms=max(header.now_ms, replica.commands.stamp_ms(replica.now_ms, replica.wall_ms)),
            lease_clock_ms=header.lease_clock_ms if clock is None else int(clock.ms),
        )

    def _await_tracking(self, caller: Caller, body: bytes) -> Any:
        """Turn tracking on and park the query. A follower redirects the caller to the leader."""
        replica = self._replica
        if not replica.raft.is_leader:
            return Failure(wire.NOT_LEADER, replica.leader_hint())
        if len(self.awaiting_tracking) >= POLLS_MAX or self._awaiting_tracking_bytes >= POLL_BYTES_MAX:
            return _TOO_MANY_POLLS
        if failure := self._ticker.start_tracking():
            return failure
        self.awaiting_tracking.append((caller, body))
        self._awaiting_tracking_bytes += len(body)
        return PARKED

    def take_scanned_rows(self) -> int:
        """Return how many rows queries have scanned since the last call."""
        if (state := self.machine.tracked) is None:
            return 0
        count, state.scanned_rows = state.scanned_rows, 0
        return count

    def take_tracked(self) -> list[tuple[Caller, bytes]]:
        """Remove and return the queries that waited for a Track, if it was applied or has failed."""
        return [] if self.machine.tracked is None and self._ticker.pending else self._take_untracked()

    def take_polls(self) -> list[tuple[Caller, bytes]]:
        """Remove and return the polls that are to be answered now: all of them if their leader is gone."""
        replica, state = self._replica, self.machine.tracked
        if state is None or replica.raft.leader is None or replica.raft.term != self._term:
            return self.polls.take_all()
        return self.polls.take_ready(state.history, self.machine.revision, replica.now_ms)

    def drop_all(self) -> list[Caller]:
        """Remove all parked queries, and return their callers."""
        return [caller for caller, _ in self._take_untracked() + self.polls.take_all()]

    def _take_untracked(self) -> list[tuple[Caller, bytes]]:
        """Remove and return the queries that wait for a Track."""
        early, self.awaiting_tracking, self._awaiting_tracking_bytes = self.awaiting_tracking, [], 0
        return early
