"""Footprints: the keys and ranges that a command or query reads and writes, and whether two of them conflict."""

from collections.abc import Collection, Sequence
from typing import Any, TypeAlias

from aegis_replication.state_machine.commands import Batch, Count, DeleteRange, Get, GetMany, Keys, Range
from aegis_replication.state_machine.two_phase import Commit, Prepare

Span: TypeAlias = tuple[bytes, bytes | None]
"""The keys of [start, end), whether they exist or not; end None: to the last."""


class Footprint:
    """What one request touches, or several together."""

    __slots__ = ("cleared", "read", "scanned", "written")

    def __init__(self) -> None:
        self.read: set[bytes] = set()
        self.written: set[bytes] = set()
        self.scanned: list[Span] = []  # ranges that are read
        self.cleared: list[Span] = []  # ranges that are written

    def add(self, other: "Footprint") -> None:
        """Include all that `other` touches."""
        self.read |= other.read
        self.written |= other.written
        self.scanned += other.scanned
        self.cleared += other.cleared

    def conflicts(self, other: "Footprint") -> bool:
        """Whether one of the two footprints writes something that the other touches."""
        return self._disturbs(other) or other._disturbs(self)

    def _disturbs(self, other: "Footprint") -> bool:
        """Whether this footprint writes something that `other` touches."""
        if not (self.written.isdisjoint(other.written) and self.written.isdisjoint(other.read)):
            return True
        spans = other.scanned + other.cleared
        return bool(spans or self.cleared) and (
            _covers(spans, self.written)
            or _covers(self.cleared, other.read)
            or any(_overlap(own, span) for own in self.cleared for span in spans)
        )


def footprint_of(asked: Any) -> Footprint:
    """Return what a command or query touches; nothing for one that is not about keys."""
    footprint = Footprint()
    if isinstance(asked, (Prepare, Commit)):
        asked = asked.part
    if isinstance(asked, Batch):
        footprint.read = {condition.key for condition in asked.conditions}
        _add_writes(footprint, asked.operations)
    elif isinstance(asked, Get):
        footprint.read.add(asked.key)
    elif isinstance(asked, GetMany):
        footprint.read.update(asked.keys)
    elif isinstance(asked, (Range, Keys, Count)):
        footprint.scanned.append((asked.start, asked.end))
    else:
        _add_writes(footprint, (asked,))
    return footprint


def _add_writes(footprint: Footprint, operations: Sequence[Any]) -> None:
    """Add what `operations` write to a footprint. A key that is written no longer counts as read."""
    for operation in operations:
        if hasattr(operation, "key"):
            footprint.written.add(operation.key)
        elif isinstance(operation, DeleteRange) and (operation.end is None or operation.start < operation.end):
            footprint.cleared.append((operation.start, operation.end))
    footprint.read -= footprint.written


def _covers(spans: Sequence[Span], keys: Collection[bytes]) -> bool:
    """Whether any of `keys` lies in any of `spans`."""
    return any(start <= key and (end is None or key < end) for start, end in spans for key in keys)


def _overlap(one: Span, other: Span) -> bool:
    """Whether two ranges have a key in common."""
    start = max(one[0], other[0])
    return all(end is None or start < end for end in (one[1], other[1]))
