"""The commands that clients have withdrawn, because an overloaded leader has kept them waiting for too long.

Only a client knows how long its caller waits. So the leader sets no time limit of its own, and no load is refused whose
calls are served in time.
"""

from contextlib import suppress
from math import inf
from typing import Final

import msgspec

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_with
from aegis_replication._core.replica.intake import Intake
from aegis_replication.errors import UNDECODABLE
from aegis_replication.state_machine.base import SessionCommand

WITHDRAWALS_MAX: Final = 100_000
KEPT_MS: Final = 3_000.0
"""How long a withdrawal waits for its command, which it can overtake on a connection of its own."""

_SWEEP_PAUSE_MS: Final = 20.0
_SWEEP_PAUSE_MS_PER_COMMAND: Final = 0.01  # about ten times the cost of looking at one
_decode_command: Final = msgspec.msgpack.Decoder(SessionCommand[msgspec.Raw]).decode


class Withdrawals:
    """The recent withdrawals at one replica."""

    def __init__(self, intake: Intake) -> None:
        self._intake = intake
        # When each is forgotten: by session and sequence, or by the caller of a command without a session.
        self._until_ms: dict[tuple[bytes | int, int], float] = {}
        self.due_ms = inf  # of the next sweep

    def add(self, connection: int, body: bytes, now_ms: float) -> None:
        """Record a WITHDRAW request. It is only advice, so a malformed or surplus one is ignored."""
        with suppress(*UNDECODABLE):
            session, numbers = wire.decode_withdrawal(body)
            for number in numbers[: WITHDRAWALS_MAX - len(self._until_ms)]:
                self._until_ms[session or connection, number] = now_ms + KEPT_MS
            if self.due_ms == inf:
                self.due_ms = now_ms

    def sweep(self, now_ms: float, replies: list[Reply]) -> None:
        """Refuse the withdrawn commands that still wait for the log."""
        self._until_ms = {key: until_ms for key, until_ms in self._until_ms.items() if now_ms < until_ms}
        pause_ms = _SWEEP_PAUSE_MS + _SWEEP_PAUSE_MS_PER_COMMAND * (len(self._intake.commands) + len(self._until_ms))
        self.due_ms = now_ms + pause_ms if self._until_ms else inf
        for caller in self._intake.withdraw(self._is_withdrawn):
            replies.append(reply_with(caller, wire.OVERLOADED, "the write has waited for too long: try again later"))

    def _is_withdrawn(self, command: bytes, caller: Caller) -> bool:
        """Return whether a waiting command was withdrawn."""
        try:
            session, sequence, _, _ = _decode_command(command)
        except UNDECODABLE:  # of a machine without sessions
            return False
        return ((session, sequence) if session else caller) in self._until_ms
