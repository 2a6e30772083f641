"""A dict for millions of keys that never blocks the event loop for long.

A plain dict blocks in two ways, each for longer than an election timeout at a few million keys: it rehashes all keys at
once when it grows, and the garbage collector visits all of them in each full collection.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, Generic, TypeVar
from zlib import crc32

_Container = TypeVar("_Container", list[Any], dict[Any, Any])
_Value = TypeVar("_Value")

_UNSEGMENTED_KEYS_MAX: Final = 8192
_SEGMENT_MASK: Final = 255
_FREED_PER_STEP: Final = 4096


def _find_gc_untrack() -> Callable[[object], None]:
    """Return CPython's PyObject_GC_UnTrack, or a function that does nothing if it isn't available."""
    try:
        import ctypes

        return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
    except (ImportError, AttributeError):
        return lambda container: None


_gc_untrack: Final = _find_gc_untrack()


def hide_from_gc(container: _Container) -> _Container:
    """Hide a container from the cyclic garbage collector, and return it. Reference counting still frees it.

    Unlike `gc.freeze`, this affects no other object of the program. A reference cycle through the container would leak,
    so it may hold only plain data.
    """
    _gc_untrack(container)
    return container


class LargeDict(Generic[_Value]):
    """A map from bytes to plain data other than None.

    The keys are spread over segments, which grow independently. A segment maps each key to a position in `_values`,
    because CPython before 3.14 tracks a dict again as soon as a tuple is stored in it.
    """

    __slots__ = ("_free_slots", "_segment_mask", "_segments", "_values")

    def __init__(self) -> None:
        self._segment_mask = 0  # while there is one segment, lookups skip the checksum
        self._segments: list[dict[bytes, int]] = [hide_from_gc({})]
        self._values: list[Any] = hide_from_gc([])
        self._free_slots: list[int] = hide_from_gc([])  # positions in `_values` that no key has

    def __len__(self) -> int:
        return len(self._values) - len(self._free_slots)

    def get(self, key: bytes, /) -> _Value | None:
        """Return the value of `key`, or None."""
        segment = self._segments[self._segment_mask and crc32(key) & self._segment_mask]
        return self._values[segment[key]] if key in segment else None

    def put(self, key: bytes, value: _Value) -> _Value | None:
        """Set the value of `key`. Return the previous value, or None."""
        segment, values = self._segments[self._segment_mask and crc32(key) & self._segment_mask], self._values
        if key in segment:
            position = segment[key]
            previous: _Value = values[position]
            values[position] = value
            return previous
        if self._free_slots:
            segment[key] = position = self._free_slots.pop()
            values[position] = value
        else:
            segment[key] = position = len(values)
            values.append(value)
            if position == _UNSEGMENTED_KEYS_MAX:
                self._split_into_segments()
        return None

    def pop(self, key: bytes) -> _Value | None:
        """Remove `key`. Return its value, or None if the key was absent."""
        segment = self._segments[self._segment_mask and crc32(key) & self._segment_mask]
        if key not in segment:
            return None
        position = segment.pop(key)
        value: _Value = self._values[position]
        self._values[position] = None
        self._free_slots.append(position)
        return value

    def free(self) -> Iterator[None]:
        """Release the memory in steps. The dict must not be used afterwards."""
        for values in (self._values, self._free_slots):
            while values:
                del values[-_FREED_PER_STEP:]
                yield
        while self._segments:
            self._segments.pop()
            yield

    def _split_into_segments(self) -> None:
        """Distribute the keys of the only segment over all segments."""
        [only] = self._segments
        self._segment_mask, self._segments = _SEGMENT_MASK, [hide_from_gc({}) for _ in range(_SEGMENT_MASK + 1)]
        for key, position in only.items():
            self._segments[crc32(key) & _SEGMENT_MASK][key] = position
