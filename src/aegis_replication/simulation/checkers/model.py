"""Simple reference models of sessions and of the key-value machine, which keep their whole history.

They follow the documented meaning of commands and sessions, not the machine's code: every command that a session sends
has its effect at most once, for ever.
"""

from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec

from aegis_replication._core.protocol.wire import INVALID, NOT_AN_INTEGER, REFUSED, SESSION_EXPIRED
from aegis_replication.log import Entry
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.base import Failure, Machine

_encode = msgspec.msgpack.Encoder().encode
_decode_untyped = msgspec.msgpack.Decoder().decode

_Conditional = commands.CompareAndSet | commands.Rewrite | commands.CheckRange | commands.UpdateFields

Answer = Any
"""A result as plain values (Swap as [succeeded, version]), or ("failure", status)."""


def failure_answer(status: int) -> Answer:
    return ("failure", status)


def to_model_answer(result: Any) -> Answer:
    """Convert a machine's result to the model's representation."""
    return failure_answer(result.status) if type(result) is Failure else _decode_untyped(_encode(result))


def entry_decoder(body: Any) -> msgspec.msgpack.Decoder[list[tuple[bytes, int, int, Any]]]:
    """Return a decoder for entries whose commands are of the type `body`."""
    return msgspec.msgpack.Decoder(list[tuple[bytes, int, int, body]])


class _ModelSession:
    """A session with the results of all its commands."""

    def __init__(self) -> None:
        self.floor = 0
        self.used = 0  # position of the last command that used it, and its entry's stamp
        self.last_used_stamp = 0
        self.answers: dict[int, Answer] = {}


class SessionModel:
    """The base class of models. It deduplicates commands by session, so that each takes effect once."""

    promise: ClassVar[str] = "commands have their effect exactly once"
    """The invariant to report if the machine's result differs from the model's."""

    decoder = entry_decoder(commands.Command | commands.Lift | None)

    def __init__(self, sessions_max: int, idle_ms: int) -> None:
        self.sessions_max = sessions_max
        self.idle_ms = idle_ms
        # The sessions that have not expired.
        self.sessions: dict[bytes, _ModelSession] = {}
        # What became of each command of a session, for ever: (index of its entry, answer).
        self.answers: dict[tuple[bytes, int], tuple[int, Answer]] = {}
        # Each command's position in the order of effects. Commands without a session are keyed by their encoded body,
        # which must be unique to be useful.
        self.apply_positions: dict[tuple[bytes, int], int] = {}
        self.sessionless_positions: dict[bytes, int] = {}
        self._last_position = 0
        self._stamp = 0

    def decode(self, payload: memoryview) -> list[tuple[bytes, int, int, Any]]:
        """Return the commands of an entry."""
        return self.decoder.decode(payload)

    def execute(self, body: Any) -> Answer:
        """Execute a command and return its result."""
        raise NotImplementedError

    def apply(self, entry: Entry) -> list[Answer]:
        """Apply `entry` and return the results of its commands, in order."""
        self._stamp = entry.stamp
        idle = [
            name for name, each in self.sessions.items() if each.last_used_stamp < entry.stamp - (self.idle_ms << 16)
        ]
        for name in idle:
            del self.sessions[name]
        return [self._apply_command(entry.index, *command) for command in self.decode(entry.payload)]

    def on_answers(self, answers: Sequence[Answer]) -> None:
        """Look at a machine's answers to the entry that is applied next."""

    def on_state(self, index: int, machine: Machine) -> None:
        """Look at the machine of a replica that has just applied entry `index`."""

    def _apply_command(self, index: int, name: bytes, sequence: int, floor: int, body: Any) -> Answer:
        self._last_position += 1
        if not name:
            self.sessionless_positions.setdefault(_encode(body), self._last_position)
            return self.execute(body)
        session = self.sessions.get(name)
        if not sequence:
            return self._open_session(name)
        if session is None:
            return failure_answer(SESSION_EXPIRED)
        floor = max(floor, session.floor)
        if not floor <= sequence < floor + 1024:
            return failure_answer(REFUSED)
        if sequence not in session.answers:
            answer = self.execute(body)
            if answer == failure_answer(REFUSED):
                return answer
            session.answers[sequence] = answer
            self.answers[name, sequence] = (index, answer)
            self.apply_positions[name, sequence] = self._last_position
        session.floor, session.used, session.last_used_stamp = floor, self._last_position, self._stamp
        return session.answers[sequence]

    def _open_session(self, name: bytes) -> Answer:
        session = self.sessions.setdefault(name, _ModelSession())
        session.used, session.last_used_stamp = self._last_position, self._stamp
        if len(self.sessions) > self.sessions_max:
            del self.sessions[min(self.sessions, key=lambda each: self.sessions[each].used)]
        return 1024

    def _adopt_sessions(self, sessions: dict[bytes, _ModelSession]) -> None:
        """Add the sessions of another group, and keep those that were used last. A name that both have expires."""
        both = [each for side in (self.sessions, sessions) for each in sorted(side.items(), key=lambda it: it[1].used)]
        both = [each for each in both if (each[0] in sessions) != (each[0] in self.sessions)]
        self.sessions = dict(sorted(both, key=lambda each: each[1].last_used_stamp)[-self.sessions_max :])
        for session in self.sessions.values():
            session.used = self._last_position = self._last_position + 1

    def position(self, session: bytes, sequence: int, body: Any) -> int:
        """Return a command's position in the order of effects, or 0 if it was never applied."""
        if session:
            return self.apply_positions.get((session, sequence), 0)
        return self.sessionless_positions.get(_encode(body), 0)


class KeyValueModel(SessionModel):
    """The state of keys and values after each entry, from the documented meaning of each command."""

    def __init__(self, sessions_max: int, idle_ms: int) -> None:
        super().__init__(sessions_max, idle_ms)
        self.items: dict[bytes, tuple[bytes, int]] = {}
        self.revision = 0
        # Each key's values over time: (index of the entry, value and version or None), oldest first.
        self.history: dict[bytes, list[tuple[int, tuple[bytes, int] | None]]] = {}

    def apply(self, entry: Entry) -> list[Answer]:
        before = dict(self.items)
        answers = super().apply(entry)
        for key in before.keys() | self.items.keys():
            if before.get(key) != self.items.get(key):
                self.history.setdefault(key, []).append((entry.index, self.items.get(key)))
        return answers

    def at(self, index: int, key: bytes) -> tuple[bytes, int] | None:
        """Return the value and version of `key` after entry `index`, or None if it was absent."""
        return next((value for changed, value in reversed(self.history.get(key, ())) if changed <= index), None)

    # --- commands ---

    def execute(self, body: Any) -> Answer:
        if body is None:
            return failure_answer(INVALID)
        if isinstance(body, commands.Lift):
            self.revision = max(self.revision, body.revision)
            return None
        items, revision = dict(self.items), self.revision
        answer, wrote = self._execute_operation(body, revision + 1)
        if wrote:
            self.revision = revision + 1
        else:
            self.items = items
        return answer

    def _execute_operation(self, body: Any, version: int) -> tuple[Answer, bool]:
        """Return an operation's result and whether it wrote. If it didn't, the caller discards its changes."""
        items = self.items
        match body:
            case commands.Put(key, value):
                items[key] = (value, version)
                return version, True
            case commands.Delete(key):
                gone = items.pop(key, None)
                return (gone[1] if gone else 0), gone is not None
            case commands.Take(key):
                gone = items.pop(key, None)
                return (list(gone) if gone else None), gone is not None
            case commands.CompareAndSet(key, value, expect, expect_version):
                if not _matches_expectation(items.get(key), expect, expect_version):
                    return [False, items[key][1] if key in items else 0], False
                if value is None:
                    return [True, 0], items.pop(key, None) is not None
                items[key] = (value, version)
                return [True, version], True
            case commands.Increment(key, by):
                return self._increment(key, by, version)
            case commands.DeleteRange(start, end, limit):
                keys = sorted(key for key in items if key >= start and (end is None or key < end))
                keys = keys[:limit] if limit else keys
                for key in keys:
                    del items[key]
                return len(keys), bool(keys)
            case commands.Priority():
                return None, False
            case commands.Batch(operations, conditions):
                return self._execute_batch(operations, conditions, version)
        raise AssertionError(f"the model knows no {body!r}")

    def _increment(self, key: bytes, by: int, version: int) -> tuple[Answer, bool]:
        held = self.items.get(key)
        try:
            number = int(held[0].decode("ascii")) if held else 0
        except ValueError:
            return failure_answer(NOT_AN_INTEGER), False
        number += by
        self.items[key] = (b"%d" % number, version)
        return number, True

    def _execute_batch(self, operations: Sequence[Any], conditions: Sequence[Any], version: int) -> tuple[Answer, bool]:
        for position, condition in enumerate(conditions):
            if not _matches_expectation(self.items.get(condition.key), condition.expect, condition.expect_version):
                return [False, [], position], False
        answers, wrote = [], False
        for position, operation in enumerate(operations):
            answer, changed = self._execute_operation(operation, version)
            if isinstance(answer, tuple):  # a failure
                return answer, False
            if isinstance(operation, _Conditional) and not answer[0]:
                return [False, [], len(conditions) + position], False
            answers.append(answer)
            wrote = wrote or changed
        return [True, answers, None], wrote


def _matches_expectation(held: tuple[bytes, int] | None, expect: bytes | None, expect_version: int | None) -> bool:
    if expect is not None and (held is None or held[0] != expect):
        return False
    return expect_version is None or expect_version == (held[1] if held else 0)
