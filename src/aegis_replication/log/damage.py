"""The damaged entries of one log, and how far the repair of each has come (FAST'18).

The disk holds such an entry's header, which says who the entry is, and lacks its payload.
"""

from collections.abc import Iterable
from enum import Enum

from aegis_replication._base.ids import LogIndex


class Stage(Enum):
    """How far the repair of one damaged entry has come."""

    MISSING = "missing"  # no peer has sent the whole entry yet
    ARRIVED = "arrived"  # the whole entry is in memory, and no write has it yet
    WRITING = "writing"  # a write has it, and isn't durable yet


class DamagedEntries:
    """An entry is in here until it is durable as a whole, or isn't part of the log any more."""

    __slots__ = ("_writes", "stages")

    def __init__(self, indexes: Iterable[LogIndex] = ()) -> None:
        # By index, which rises.
        self.stages: dict[LogIndex, Stage] = dict.fromkeys(sorted(indexes), Stage.MISSING)
        # Of each entry in stage WRITING: the number of the write.
        self._writes: dict[LogIndex, int] = {}

    def in_stage(self, stage: Stage) -> list[LogIndex]:
        """The entries whose repair has come so far and no further."""
        return [index for index, each in self.stages.items() if each is stage]

    def start_write(self, number: int) -> list[LogIndex]:
        """Return the entries that have arrived: they become part of write `number`."""
        arrived = self.in_stage(Stage.ARRIVED)
        for index in arrived:
            self.stages[index], self._writes[index] = Stage.WRITING, number
        return arrived

    def on_written(self, number: int) -> None:
        """Drop what writes up to `number`, which are durable, have made whole."""
        for index in [index for index, write in self._writes.items() if write <= number]:
            del self.stages[index], self._writes[index]

    def keep(self, first: LogIndex, after: LogIndex) -> None:
        """Drop what lies outside [first, after): the log has forgotten it."""
        for index in [index for index in self.stages if not first <= index < after]:
            del self.stages[index]
            self._writes.pop(index, None)
