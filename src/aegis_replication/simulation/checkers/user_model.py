"""The reference model for a user's machine: another instance of the class, which applies each command once."""

from collections.abc import Callable
from typing import Any, ClassVar, Union

import msgspec

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.protocol.wire import INVALID
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Entry
from aegis_replication.simulation.checkers.model import (
    Answer,
    SessionModel,
    entry_decoder,
    failure_answer,
    to_model_answer,
)
from aegis_replication.state_machine._user.machine import UserMachine


class Query(msgspec.Struct, frozen=True):
    """A query that was answered: the state it shows is that after some entry of [since, until]."""

    body: bytes
    answer: Answer
    since: LogIndex  # everything that was acknowledged when it was asked
    until: LogIndex  # everything that was committed when it was answered


class UserModel(SessionModel):
    """A model that runs the user's class with the session handling of SessionModel."""

    promise: ClassVar[str] = (
        "machines agree (does a command depend on time, chance or anything else beside state and arguments?)"
    )

    def __init__(self, make: Callable[[], UserMachine], sessions_max: int, idle_ms: int) -> None:
        super().__init__(sessions_max, idle_ms)
        self._make_machine = make
        self.machine = make()
        self.decoder = entry_decoder(Union[(*self.machine.handlers, None)])
        self._entries: list[Entry] = []
        self._queries: list[Query] = []

    def apply(self, entry: Entry) -> list[Answer]:
        self._entries.append(entry)
        self.machine.begin(entry)
        return super().apply(entry)

    def execute(self, body: Any) -> Answer:
        return failure_answer(INVALID) if body is None else to_model_answer(self.machine.handlers[type(body)](body))

    def on_query(self, query: Query) -> None:
        """Record a query for `check_queries`."""
        self._queries.append(query)

    def check_queries(self) -> None:
        """Replay the log and check that each query matches a state between its call and its return."""
        twin = UserModel(self._make_machine, self.sessions_max, self.idle_ms)
        waiting = sorted(self._queries, key=lambda query: query.since)
        first = 0  # the state now is that after entries [first, entry.index)
        for entry in self._entries:
            waiting = twin._unexplained_queries(waiting, first, entry.index - 1)
            twin.apply(entry)
            first = entry.index
        waiting = twin._unexplained_queries(waiting, first, 2**63)
        if waiting:
            query = waiting[0]
            raise InvariantBroken(
                "queries show a state between call and return",
                f"{query.body!r:.200} was answered {query.answer!r:.200}; no state after entries {query.since} to "
                f"{query.until} gives that",
            )

    def _unexplained_queries(self, queries: list[Query], first: LogIndex, last: LogIndex) -> list[Query]:
        return [
            query
            for query in queries
            if query.since > last
            or query.until < first
            or to_model_answer(self.machine.query(query.body)) != query.answer
        ]
