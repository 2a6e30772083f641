"""The commands that the leader of a storage engine's group proposes by itself.

No record says when one ran last, so each new leader begins with all of them. They take the path of a client's command.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from aegis_replication._core.consensus import internal
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.internal_callers import LEADER_CONNECTION_BASE
from aegis_replication._core.protocol.replies import Caller, Reply
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Requested
from aegis_replication._core.replica.replica import Replica

_RETRY_MS_MAX: Final = 5_000.0  # for a command that hasn't reached its handler


def is_periodic(caller: Caller) -> bool:
    """Return whether `caller` stands for a periodic command."""
    return LEADER_CONNECTION_BASE - 2**32 < caller[0] <= LEADER_CONNECTION_BASE


class PeriodicCommands:
    """Proposes each command again once its interval has passed since its last result."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._connection = replica, LEADER_CONNECTION_BASE - replica.group
        threaded = replica.commands.parts.threaded
        self.commands = () if threaded is None else threaded.periodic
        # While this returns True, due commands wait. It doesn't recall those that are already admitted.
        self.is_held: Callable[[], bool] = lambda: False
        self._term = 0  # in which this replica has last begun to propose them
        self._due_ms = [0.0] * len(self.commands)  # infinite while a command has no reply
        self._statuses = [wire.OK] * len(self.commands)  # of the last replies

    def advance(self, replies: list[Reply]) -> float:
        """Propose the commands that are due, and remove their replies from `replies`. Return when the next is due."""
        replica, raft = self._replica, self._replica.raft
        if inf in self._due_ms:
            self.take_replies(replies)
        if not raft.is_leader or self.is_held():
            return inf
        if self._term != raft.term:
            if raft.log.term_at(replica.applied) != raft.term:
                return inf  # an earlier leader's command may still be running
            self._term, self._due_ms = raft.term, [0.0] * len(self.commands)
        for number, command in enumerate(self.commands):
            if self._due_ms[number] <= replica.now_ms:
                self._due_ms[number] = inf
                request = Requested(self._connection, number, wire.COMMAND, replica.group, command.body)
                replica.on_request(request, Effects(replies=replies))
                self.take_replies(replies)
        return min(self._due_ms)

    def take_replies(self, replies: list[Reply]) -> None:
        """Remove the replies to periodic commands, and schedule their next runs."""
        for reply in [each for each in replies if each[0] == self._connection]:
            replies.remove(reply)
            number, status, body = wire.decode_reply(reply[1][wire.LENGTH.size :])
            every_ms, has_run = self.commands[number].every_ms, status in (wire.OK, wire.FAILED, wire.UNSENDABLE)
            self._due_ms[number] = self._replica.now_ms + (every_ms if has_run else min(every_ms, _RETRY_MS_MAX))
            if status not in (self._statuses[number], wire.NOT_LEADER, wire.UNKNOWN, wire.DROPPED):
                self._report(number, status, body)

    def _report(self, number: int, status: int, body: bytes) -> None:
        """Log that a command has a new kind of problem, or none any more."""
        self._statuses[number] = status
        problem = "was postponed" if status == wire.REFUSED else "has failed, and will be repeated"
        outcome = "works again" if status == wire.OK else f"{problem}: {wire.reply_text(body)}"
        line = f"the periodic command {self.commands[number].name} {outcome}"
        internal.note(self._replica.raft, line, is_alarming=status not in (wire.OK, wire.REFUSED))
