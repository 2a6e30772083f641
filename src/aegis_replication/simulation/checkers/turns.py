"""Checks that a node starts a turn for all input that needs one, and doesn't spin."""

from typing import Final

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._server.runtime.turn_driver import TurnDriver
from aegis_replication.errors import InvariantBroken

_TURNS_PER_MS_MAX: Final = 20_000


class TurnChecker:
    """Watches the turns of one process. Only acknowledgements that commit nothing may wait for the timer."""

    def __init__(self, node: NodeId, driver: TurnDriver) -> None:
        self._node, self._driver = node, driver
        self._deferred = 0  # the number of events from peers that waited when the event loop was last idle
        self._committed: dict[GroupId, LogIndex] = {}  # before a turn that has only such events
        self._millisecond = self._turns = 0  # the engine's time in the last turn, and the number of turns at that time

    def on_idle(self) -> None:
        """Check that no work is left when the event loop has nothing to run."""
        turn = self._driver.turn
        self._deferred = len(turn.from_peers)
        if turn.from_clients or turn.from_disk:
            waiting = [*turn.from_clients, *turn.from_disk][0]
            raise InvariantBroken("input starts a turn", f"{self._node} is idle, and {waiting!r:.200} waits")

    def before_events(self) -> None:
        """Note the commit indexes if the turn that begins has only deferred events."""
        turn, deferred, self._deferred = self._driver.turn, self._deferred, 0
        if deferred and deferred == len(turn.from_peers) and not turn.from_disk:
            self._committed = {group: replica.raft.log.committed for group, replica in turn.engine.replicas.items()}

    def after_events(self) -> None:
        """Check that the deferred events have committed nothing, and that time passes between turns."""
        millisecond = int(self._driver.turn.engine.now_ms)
        self._millisecond, self._turns = millisecond, self._turns + 1 if millisecond == self._millisecond else 1
        if self._turns > _TURNS_PER_MS_MAX:
            raise InvariantBroken("a waiting node sleeps", f"{self._node} takes {self._turns} turns in one millisecond")
        while self._committed:
            group, before = self._committed.popitem()
            replica = self._driver.turn.engine.replicas.get(group)
            if replica is not None and replica.raft.log.committed > before:
                raise InvariantBroken(
                    "input starts a turn",
                    f"{self._node} deferred a message that commits entry {replica.raft.log.committed} of group {group}",
                )
