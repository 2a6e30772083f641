"""Command batching: a busy leader of several shards delays small commands by a few milliseconds.

The fixed cost of an entry equals that of about thirty small commands, and commands spread over many shards produce
small entries. Batching produces fewer entries, which share one flush and one write to each peer.
"""

from collections.abc import Iterable
from math import inf
from typing import Final

from aegis_replication._core.replica.events import Requested

_BUSY_COMMANDS: Final = 6
"""With fewer commands under way on a node, none waits."""

_PAUSE_MS_PER_COMMAND: Final = 0.3
_PAUSE_MS_MAX: Final = 8.0

_TARGET_COMMANDS_PER_SHARD: Final = 32
_TARGET_BYTES: Final = 256 * 1024
"""Commands for each busy shard, and bytes in all, that end a pause: waiting for more would save little."""


class Batching:
    """The commands that one node has delayed and not yet dispatched to their shards."""

    def __init__(self) -> None:
        self.commands: list[Requested] = []
        self.count = self._size_bytes = 0
        self.is_useful = False  # whether the cluster has several shards
        # When the commands are to be taken; infinite if there are none.
        self.due_ms = inf
        # The pause ends at this time, or with so many commands.
        self._until_ms = -inf
        self._target_count = 0

    def add(self, command: Requested) -> None:
        """Delay a command until `due_ms`."""
        self.commands.append(command)
        self.count += 1
        self._size_bytes += len(command.body)
        self.due_ms = -inf if self.count >= self._target_count or self._size_bytes >= _TARGET_BYTES else self._until_ms

    def take(self) -> list[Requested]:
        """Remove and return all commands, in the order in which they came."""
        commands, self.commands = self.commands, []
        self.count, self._size_bytes, self.due_ms = 0, 0, inf
        return commands

    def begin_pause(self, under_way: Iterable[int], now_ms: float) -> None:
        """Start delaying commands if the node is busy. `under_way` has each shard's number of unanswered commands."""
        busy = [count for count in under_way if count]
        is_busy = len(busy) > 1 and sum(busy) >= _BUSY_COMMANDS
        self._until_ms = now_ms + min(_PAUSE_MS_PER_COMMAND * sum(busy), _PAUSE_MS_MAX) if is_busy else -inf
        self._target_count = _TARGET_COMMANDS_PER_SHARD * len(busy)
