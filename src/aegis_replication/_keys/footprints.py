"""The locks that the footprint of a command or query needs, and whether two sets of locks conflict."""

from bisect import bisect_left
from collections.abc import Collection, Sequence

from aegis_replication.state_machine.message import NO_KEYS, Footprint, Message, Span, contains, intersection


class LockSet:
    """The locks of one request, or of several together: shared for reads, exclusive for writes."""

    __slots__ = ("cleared", "read", "read_ranges", "written")

    def __init__(self, footprint: Footprint = NO_KEYS) -> None:
        self.written = set(footprint.written)
        self.read = set(footprint.read) - self.written
        self.read_ranges = list(footprint.scanned)
        self.cleared = list(footprint.cleared)

    def add(self, other: LockSet) -> None:
        """Include all that `other` touches."""
        self.read |= other.read
        self.written |= other.written
        self.read_ranges += other.read_ranges
        self.cleared += other.cleared

    def conflicts(self, other: LockSet) -> bool:
        """Whether one of the two sets writes something that the other touches."""
        return self.writes_overlap(other) or other.writes_overlap(self)

    def contested_key(self, other: LockSet) -> bytes:
        """Return the lowest key on which this set conflicts with `other`. The sets must conflict."""
        found: list[bytes] = []
        for writer, toucher in ((self, other), (other, self)):
            keys, spans = toucher.read | toucher.written, toucher.read_ranges + toucher.cleared
            found += [key for key in writer.written if key in keys or (spans and _any_key_in_spans(spans, (key,)))]
            for own in writer.cleared:
                found += [key for key in keys if contains(own, key)]
                found += [shared[0] for span in spans if (shared := intersection(own, span))]
        return min(found)

    def is_in_read_range(self, key: bytes) -> bool:
        """Whether `key` lies in a range that is read."""
        return _any_key_in_spans(self.read_ranges, (key,))

    def writes_overlap(self, other: LockSet) -> bool:
        """Whether this set writes something that `other` touches."""
        if not (self.written.isdisjoint(other.written) and self.written.isdisjoint(other.read)):
            return True
        spans = other.read_ranges + other.cleared
        return bool(spans or self.cleared) and (
            _any_key_in_spans(spans, self.written)
            or _any_key_in_spans(self.cleared, other.read)
            or _any_key_in_spans(self.cleared, other.written)
            or any(intersection(own, span) for own in self.cleared for span in spans)
        )


def locks_of(asked: Message) -> LockSet:
    """Return the locks that a command or query needs."""
    return LockSet(asked.footprint())


def _any_key_in_spans(spans: Sequence[Span], keys: Collection[bytes]) -> bool:
    """Whether any of `keys` lies in any of `spans`."""
    if len(spans) > 1 and len(keys) > 1:  # a transaction may have thousands of each
        ordered = sorted(keys)
        firsts = ((bisect_left(ordered, start), end) for start, end in spans)
        return any(first < len(ordered) and (end is None or ordered[first] < end) for first, end in firsts)
    return any(start <= key and (end is None or key < end) for start, end in spans for key in keys)
