"""Half-open token ranges, which can be split, merged and measured."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Self

import msgspec

from aegis_replication.errors import InvalidBoundary
from aegis_replication.hash.checks import checked_count
from aegis_replication.partition.key import PartitionKey

TOKEN_PREFIX_BYTES = 8
TOKEN_PREFIX_COUNT = 1 << 8 * TOKEN_PREFIX_BYTES
PIECES_MAX = 1 << 20


class PartitionRange(msgspec.Struct, frozen=True, gc=False, order=False):
    """The non-empty token range [start, end). If `end` is None, the range has no upper bound."""

    start: bytes = b""
    end: bytes | None = None

    def __post_init__(self) -> None:
        if self.end is not None and self.start >= self.end:
            raise InvalidBoundary(f"range [{_shown(self.start)}, {_shown(self.end)}) is empty or reversed")

    @classmethod
    def full(cls) -> Self:
        """Return the range of all tokens."""
        return cls()

    @classmethod
    def between(
        cls,
        start: bytes | PartitionKey | None,
        end: bytes | PartitionKey | None,
        *,
        start_inclusive: bool = True,
        end_inclusive: bool = False,
    ) -> Self:
        """Create a range from inclusive or exclusive bounds. None means unbounded.

        The result is half-open: the immediate successor of a token is that token followed by a zero byte.
        """
        low, high = _token_bytes(start) or b"", _token_bytes(end)
        if not start_inclusive and start is not None:
            low += b"\x00"
        if end_inclusive and high is not None:
            high += b"\x00"
        return cls(low, high)

    def contains(self, token: bytes | PartitionKey) -> bool:
        """Return whether the range contains a token, or the encoding of a key."""
        found = token.encoded if isinstance(token, PartitionKey) else token
        return self.start <= found and (self.end is None or found < self.end)

    def overlaps(self, other: PartitionRange) -> bool:
        """Return whether the ranges have a token in common."""
        return (other.end is None or self.start < other.end) and (self.end is None or other.start < self.end)

    @property
    def size(self) -> int:
        """The width of the range in 8-byte token prefixes, out of 2**64. Proportional to its share of hashed keys."""
        return _token_prefix_as_int(self.end) - _token_prefix_as_int(self.start)

    def split_at(self, token: bytes | PartitionKey) -> tuple[PartitionRange, PartitionRange]:
        """Return [start, token) and [token, end). Raises InvalidBoundary if either would be empty."""
        at = token.encoded if isinstance(token, PartitionKey) else token
        if at == self.start or not self.contains(at):
            raise InvalidBoundary(f"can't split {self} at {_shown(at)}: the token must be strictly inside the range")
        return PartitionRange(self.start, at), PartitionRange(at, self.end)

    def split(self, count: int) -> tuple[PartitionRange, ...]:
        """Return `count` ranges of equal size, to a precision of eight bytes after the bounds' common prefix.

        Raises InvalidCount, or InvalidBoundary if the range is too narrow.
        """
        count = checked_count("count", count, 1, PIECES_MAX)
        width = common_prefix_length(self.start, self.end) + TOKEN_PREFIX_BYTES
        low = int.from_bytes(self.start[:width].ljust(width, b"\x00"), "big")
        high = 1 << 8 * width if self.end is None else int.from_bytes(self.end[:width].ljust(width, b"\x00"), "big")
        cuts = [(low + (high - low) * index // count).to_bytes(width, "big") for index in range(1, count)]
        starts, ends = [self.start, *cuts], [*cuts, self.end]
        if any(end is not None and start >= end for start, end in zip(starts, ends)):
            raise InvalidBoundary(f"{self} is too narrow for {count} ranges")
        return tuple(PartitionRange(start, end) for start, end in zip(starts, ends))

    def merge(self, other: PartitionRange) -> PartitionRange:
        """Return the union of two ranges. Raises InvalidBoundary unless they are adjacent."""
        if self.end is not None and self.end == other.start:
            return PartitionRange(self.start, other.end)
        if other.end is not None and other.end == self.start:
            return PartitionRange(other.start, self.end)
        raise InvalidBoundary(f"{self} and {other} are not adjacent, so they can't be merged")

    def __str__(self) -> str:
        return f"[{_shown(self.start)}, {_shown(self.end)})"


def ranges_cut_at(cuts: Sequence[bytes], start: bytes = b"", end: bytes | None = None) -> tuple[PartitionRange, ...]:
    """Return the ranges into which ascending `cuts` divide [start, end)."""
    return tuple(map(PartitionRange, [start, *cuts], [*cuts, end]))


def even_ranges(count: int) -> tuple[PartitionRange, ...]:
    """Divide the token space into `count` ranges with equal shares of hashed keys."""
    return PartitionRange.full().split(count)


def checked_ranges(ranges: Sequence[PartitionRange]) -> tuple[PartitionRange, ...]:
    """Return the ranges as a tuple. Raises InvalidBoundary unless they cover every token exactly once, in order."""
    if not ranges:
        raise InvalidBoundary("no ranges were given: at least one is needed to cover all tokens")
    if ranges[0].start != b"":
        raise InvalidBoundary(f"the first range {ranges[0]} must start at the lowest token, to cover all tokens")
    for index, (left, right) in enumerate(pairwise(ranges)):
        if left.end is None or left.end > right.start:
            raise InvalidBoundary(f"range {index} {left} and range {index + 1} {right} overlap or are out of order")
        if left.end < right.start:
            raise InvalidBoundary(f"there is a gap between range {index} {left} and range {index + 1} {right}")
    if ranges[-1].end is not None:
        raise InvalidBoundary(f"the last range {ranges[-1]} must have no end, to cover all tokens")
    return tuple(ranges)


def _token_bytes(token: bytes | PartitionKey | None) -> bytes | None:
    return token.encoded if isinstance(token, PartitionKey) else token


def _token_prefix_as_int(token: bytes | None) -> int:
    if token is None:
        return TOKEN_PREFIX_COUNT
    return int.from_bytes(token[:TOKEN_PREFIX_BYTES].ljust(TOKEN_PREFIX_BYTES, b"\x00"), "big")


def common_prefix_length(start: bytes, end: bytes | None) -> int:
    """Return the number of leading bytes that the bounds of a range share, which is 0 for a range without an end."""
    length, shortest = 0, min(len(start), len(end := end or b""))
    while length < shortest and start[length] == end[length]:
        length += 1
    return length


def _shown(token: bytes | None) -> str:
    if token is None:
        return "end"
    return token[:24].hex() + ("..." if len(token) > 24 else "") if token else "start"
