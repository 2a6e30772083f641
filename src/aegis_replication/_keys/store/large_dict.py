"""A dict for millions of keys that never blocks the event loop for long.

A plain dict blocks in two ways, each for longer than an election timeout at a few million keys: it rehashes all keys at
once when it grows, and the garbage collector visits all of them in each full collection.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final
from zlib import crc32

_UNSEGMENTED_KEYS_MAX: Final = 8192
_SEGMENT_MASK: Final = 255


def _find_gc_untrack() -> Callable[[object], None]:
    """Return CPython's PyObject_GC_UnTrack, or a function that does nothing if it isn't available."""
    try:
        import ctypes

        return ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))
    except ImportError, AttributeError:
        return lambda container: None


_gc_untrack: Final = _find_gc_untrack()


def hide_from_gc[Container: (list[Any], dict[Any, Any])](container: Container) -> Container:
    """Hide a container from the cyclic garbage collector, and return it. Reference counting still frees it.

    Unlike `gc.freeze`, this affects no other object of the program. A reference cycle through the container would leak,
    so it may hold only plain data.
    """
    _gc_untrack(container)
    return container


class LargeDict[Value]:
    """A map from bytes to plain data other than None.

    The keys are spread over segments, which grow independently.
    """

    __slots__ = ("_length", "_segment_mask", "_segments")

    def __init__(self) -> None:
        self._length = 0
        self._segment_mask = 0  # while there is one segment, lookups skip the checksum
        self._segments: list[dict[bytes, Value]] = [hide_from_gc({})]

    def __len__(self) -> int:
        return self._length

    def get(self, key: bytes, /) -> Value | None:
        """Return the value of `key`, or None."""
        segment = self._segments[self._segment_mask and crc32(key) & self._segment_mask]
        return segment[key] if key in segment else None  # cheaper than a call

    def put(self, key: bytes, value: Value) -> Value | None:
        """Set the value of `key`. Return the previous value, or None."""
        segment = self._segments[self._segment_mask and crc32(key) & self._segment_mask]
        if key in segment:
            previous, segment[key] = segment[key], value
            return previous
        segment[key] = value
        self._length += 1
        if self._length > _UNSEGMENTED_KEYS_MAX and not self._segment_mask:
            self._split_into_segments()
        return None

    def pop(self, key: bytes) -> Value | None:
        """Remove `key`. Return its value, or None if the key was absent."""
        segment = self._segments[self._segment_mask and crc32(key) & self._segment_mask]
        if key not in segment:
            return None
        self._length -= 1
        return segment.pop(key)

    def free(self) -> Iterator[None]:
        """Release the memory in steps. The dict must not be used afterwards."""
        while self._segments:
            self._segments.pop()
            yield

    def _split_into_segments(self) -> None:
        """Distribute the keys of the only segment over all segments."""
        [only] = self._segments
        self._segment_mask, self._segments = _SEGMENT_MASK, [hide_from_gc({}) for _ in range(_SEGMENT_MASK + 1)]
        for key, value in only.items():
            self._segments[crc32(key) & _SEGMENT_MASK][key] = value
