"""The damaged entries of one log and their repair progress (FAST'18).

The header that identifies such an entry is intact on disk, but the payload is lost.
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
    """Tracks each damaged entry until its repair is durable or the entry leaves the log."""

    __slots__ = ("_write_number_by_index", "stages")

    def __init__(self, indexes: Iterable[LogIndex] = ()) -> None:
        # By index, which rises.
        self.stages: dict[LogIndex, Stage] = dict.fromkeys(sorted(indexes), Stage.MISSING)
        # Of each entry in stage WRITING: the number of the write.
        self._write_number_by_index: dict[LogIndex, int] = {}

    def in_stage(self, stage: Stage) -> list[LogIndex]:
        """Return the indexes of the entries in `stage`."""
        return [index for index, each in self.stages.items() if each is stage]

    def start_write(self, number: int) -> list[LogIndex]:
        """Return the entries that have arrived: they become part of write `number`."""
        arrived = self.in_stage(Stage.ARRIVED)
        for index in arrived:
            self.stages[index], self._write_number_by_index[index] = Stage.WRITING, number
        return arrived

    def on_written(self, number: int) -> None:
        """Remove the entries repaired by writes up to `number`, which are now durable."""
        for index in [index for index, write in self._write_number_by_index.items() if write <= number]:
            del self.stages[index], self._write_number_by_index[index]

    def keep(self, first: LogIndex, after: LogIndex) -> None:
        """Drop what lies outside [first, after): the log has forgotten it."""
        for index in [index for index in self.stages if not first <= index < after]:
            del self.stages[index]
            self._write_number_by_index.pop(index, None)
