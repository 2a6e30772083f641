"""Optional NumPy implementations of batch lookups. Their results are identical to those of single lookups."""

from collections.abc import Sequence
from functools import cache
from importlib import import_module
from typing import Any

# Below this many keys, numpy's fixed costs outweigh its speed.
BATCH_MIN = 128
# Arrays of this many positions stay in the processor's cache.
BATCH_CHUNK = 8_192

_JUMP_MULTIPLIER = 2862933555777941757


@cache
def load_numpy() -> Any:
    """Return NumPy, or None if it isn't installed. The import is lazy, because it is slow and starts threads."""
    try:
        return import_module("numpy")
    except ImportError:
        return None


def positions_array(digests: list[bytes]) -> Any:
    """Convert 8-byte big-endian digests to an array of uint64."""
    numpy = load_numpy()
    return numpy.frombuffer(b"".join(digests), dtype=">u8").astype(numpy.uint64)


class RingArrays:
    """A ring's points and slot table as arrays."""

    __slots__ = ("_points", "_owners", "_slot_table", "_slot_has_several_owners", "_slot_shift")

    def __init__(self, points: Sequence[int], owners: Sequence[str], table: Sequence[str], shift: int) -> None:
        numpy = load_numpy()
        self._points = numpy.array(points, dtype=numpy.uint64)
        # The first owner again, for positions beyond the last point.
        self._owners = numpy.array([*owners, owners[0]], dtype=object)
        self._slot_table = numpy.array(table, dtype=object)
        self._slot_has_several_owners = numpy.array([not owner for owner in table], dtype=bool)
        self._slot_shift = numpy.uint64(shift)

    def locate(self, positions: Any) -> list[str]:
        """Return the owner of each position in an array of uint64."""
        numpy = load_numpy()
        slots = (positions >> self._slot_shift).astype(numpy.intp)
        owners = self._slot_table.take(slots)
        mixed = numpy.flatnonzero(self._slot_has_several_owners.take(slots))
        if len(mixed):
            owners[mixed] = self._owners.take(self._points.searchsorted(positions.take(mixed)))
        located: list[str] = owners.tolist()
        return located


def jump_array(positions: Any, bucket_count: int) -> Any:
    """Return the jump hash buckets (int64) for an array of positions (uint64)."""
    numpy = load_numpy()
    buckets = numpy.empty(len(positions), dtype=numpy.int64)
    for start in range(0, len(positions), BATCH_CHUNK):
        after = start + BATCH_CHUNK
        _jump_chunk(positions[start:after], bucket_count, buckets[start:after])
    return buckets


def _jump_chunk(positions: Any, bucket_count: int, buckets: Any) -> None:
    """Fill `buckets` with a vectorized jump loop. A position leaves the loop when it jumps past the last bucket."""
    numpy = load_numpy()
    still = numpy.arange(len(positions))
    state = positions.copy()
    bucket = numpy.zeros(len(positions), dtype=numpy.float64)
    while True:
        state *= numpy.uint64(_JUMP_MULTIPLIER)
        state += numpy.uint64(1)
        steps = (state >> numpy.uint64(33)).astype(numpy.float64)
        steps += 1.0
        # Keep the scalar version's order of operations, so that rounding is identical.
        numpy.divide(2147483648.0, steps, out=steps)
        steps *= bucket + 1.0
        numpy.floor(steps, out=steps)
        continues = steps < bucket_count
        buckets[still[~continues]] = bucket[~continues]
        if not continues.any():
            return
        still, state, bucket = still[continues], state[continues], steps[continues]
