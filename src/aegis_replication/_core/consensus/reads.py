"""The queue of reads that wait for leadership confirmation (Raft §8; thesis §6.4)."""

from collections import deque
from typing import NamedTuple, TypeAlias

from aegis_replication._base.ids import LogIndex, NodeId


class FollowerRead(NamedTuple):
    """A follower's pending ReadIndex request."""

    follower: NodeId
    number: int


Ticket: TypeAlias = int | FollowerRead
"""A read of this node's own clients, or a follower's question."""

_IDLE_ROUNDS_MAX = 8
"""How many rounds that serve no read may wait for an answer: a leader that nobody answers must not pile them up."""


class ReadQueue:
    """The pending reads of one leader in one term. Each waits until a majority has answered the next round.

    One round serves all reads that are queued when it starts, because the commit index at that time is at least as high
    as when each read arrived.
    """

    def __init__(self) -> None:
        # Tickets that wait for the next round.
        self.waiting: list[Ticket] = []
        # Rounds sent and not yet confirmed, oldest first: (round, commit index and time when it started, tickets).
        self._rounds: deque[tuple[int, LogIndex, float, list[Ticket]]] = deque()
        # The followers' questions among all tickets here. Followers repeat them, and one of each is enough.
        self._follower_reads: set[Ticket] = set()
        # Of the last round that was confirmed: when it started, and the commit index then.
        self.freshness_proof: tuple[float, LogIndex] = (float("-inf"), 0)

    def add(self, ticket: Ticket) -> None:
        """Queue a read for the next round. A duplicate ReadIndex request is ignored."""
        if isinstance(ticket, FollowerRead):
            if ticket in self._follower_reads:
                return
            self._follower_reads.add(ticket)
        self.waiting.append(ticket)

    def start(self, round_: int, commit_index: LogIndex, now_ms: float = 0.0) -> None:
        """Assign all queued reads to `round_`, which is being sent."""
        if self.waiting or len(self._rounds) < _IDLE_ROUNDS_MAX:
            self._rounds.append((round_, commit_index, now_ms, self.waiting))
            self.waiting = []

    def confirm(self, round_: int) -> list[tuple[Ticket, LogIndex]]:
        """Remove and return the reads of `round_` and earlier rounds, now that a majority has answered `round_`.

        Each read comes with the index that must be applied before it is served.
        """
        confirmed: list[tuple[Ticket, LogIndex]] = []
        rounds = self._rounds
        while rounds and rounds[0][0] <= round_:
            _, index, started_ms, tickets = rounds.popleft()
            self.freshness_proof = (started_ms, index)
            confirmed += [(ticket, index) for ticket in tickets]
            self._follower_reads.difference_update(tickets)
        return confirmed

    @property
    def has_questions(self) -> bool:
        """Whether a follower's ReadIndex request is queued or unconfirmed."""
        return bool(self._follower_reads)

    @property
    def is_confirming(self) -> bool:
        """Whether a round was sent and isn't confirmed yet."""
        return bool(self._rounds)

    def __len__(self) -> int:
        """Return the number of pending reads."""
        return len(self.waiting) + sum(len(tickets) for _, _, _, tickets in self._rounds)
