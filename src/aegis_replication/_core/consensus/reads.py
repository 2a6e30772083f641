"""The reads that wait until the leader knows that it still leads (Raft §8; thesis §6.4)."""

from collections import deque
from typing import NamedTuple, TypeAlias

from aegis_replication._base.ids import LogIndex, NodeId


class Question(NamedTuple):
    """A follower's ReadIndex: it has reads of its own that wait for the answer."""

    follower: NodeId
    number: int


Ticket: TypeAlias = int | Question
"""A read of this node's own clients, or a follower's question."""

_IDLE_ROUNDS_MAX = 8
"""How many rounds that serve no read may wait for an answer: a leader that nobody answers must not pile them up."""


class ReadQueue:
    """Reads of one leader in one term. They wait for the next round of contact, and then for a majority's answers.

    One round serves all reads that wait when it starts: the commit index then is at least what it was when each came.
    """

    __slots__ = ("_questions", "_rounds", "proof", "waiting")

    def __init__(self) -> None:
        # Tickets that wait for the next round.
        self.waiting: list[Ticket] = []
        # Rounds sent and not yet confirmed, oldest first: (round, commit index and time when it started, tickets).
        self._rounds: deque[tuple[int, LogIndex, float, list[Ticket]]] = deque()
        # The followers' questions among all tickets here. Followers repeat them, and one of each is enough.
        self._questions: set[Ticket] = set()
        # Of the last round that was confirmed: when it started, and the commit index then.
        self.proof: tuple[float, LogIndex] = (float("-inf"), 0)

    def add(self, ticket: Ticket) -> None:
        """Have a read served by the next round. A question that waits already isn't added again."""
        if isinstance(ticket, Question):
            if ticket in self._questions:
                return
            self._questions.add(ticket)
        self.waiting.append(ticket)

    def start(self, round_: int, commit_index: LogIndex, now_ms: float = 0.0) -> None:
        """Let round `round_`, which is sent now, serve everything that waits."""
        if self.waiting or len(self._rounds) < _IDLE_ROUNDS_MAX:
            self._rounds.append((round_, commit_index, now_ms, self.waiting))
            self.waiting = []

    def confirm(self, round_: int) -> list[tuple[Ticket, LogIndex]]:
        """Return the reads that `round_`, answered by a majority, and earlier rounds serve.

        Each comes with the index that must be applied before it is answered.
        """
        confirmed: list[tuple[Ticket, LogIndex]] = []
        rounds = self._rounds
        while rounds and rounds[0][0] <= round_:
            _, index, started_ms, tickets = rounds.popleft()
            self.proof = (started_ms, index)
            confirmed += [(ticket, index) for ticket in tickets]
            self._questions.difference_update(tickets)
        return confirmed

    @property
    def has_questions(self) -> bool:
        """Whether a follower's question is among the waiting or unconfirmed reads."""
        return bool(self._questions)

    @property
    def is_confirming(self) -> bool:
        """Whether a round was sent and isn't confirmed yet."""
        return bool(self._rounds)

    def __len__(self) -> int:
        """How many reads wait."""
        return len(self.waiting) + sum(len(tickets) for _, _, _, tickets in self._rounds)
