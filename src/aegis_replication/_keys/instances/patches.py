"""Binary patches, by which a small change of a large value takes little space in the log."""

from typing import Final, TypeAlias

Patch: TypeAlias = bytes | list[bytes | tuple[int, int]]
"""The new value, or its segments: literal bytes, and [start, stop) ranges of the old value."""

_VALUE_BYTES_MIN: Final = 256  # a shorter value is logged whole
_PROBE_BYTES: Final = 32  # the shortest range that is copied
_SEARCHES_MAX: Final = 128  # each one may read the whole old value


def apply_patch(old: bytes, patch: Patch) -> bytes:
    """Return the value that `patch` makes of `old`."""
    if isinstance(patch, bytes):
        return patch
    source = memoryview(old)
    return b"".join([each if isinstance(each, bytes) else source[each[0] : each[1]] for each in patch])


def make_patch(old: bytes, new: bytes) -> Patch:
    """Return a patch that turns `old` into `new`. It is small if they differ in few places."""
    if len(new) < _VALUE_BYTES_MIN or len(old) < _VALUE_BYTES_MIN:
        return new
    segments: list[bytes | tuple[int, int]] = []
    done = position = copied_until = 0  # `new[done:position]` was not found in `old`
    for _ in range(_SEARCHES_MAX):
        probe = new[position : position + _PROBE_BYTES]
        if len(probe) < _PROBE_BYTES:
            break
        if (start := old.find(probe, copied_until)) < 0 and (start := old.find(probe, 0, copied_until)) < 0:
            position += max(position - done, 8)  # doubling the step crosses a long insertion in few searches
            continue
        length = _common_length(old, start, new, position)
        if done < position:
            segments.append(new[done:position])
        segments.append((start, copied_until := start + length))
        done = position = position + length
    return [*segments, new[done:]] if segments else new


def literal_bytes(patch: Patch) -> int:
    """Return how many bytes of the new value `patch` doesn't copy from the old one."""
    return len(patch) if isinstance(patch, bytes) else sum(len(each) for each in patch if isinstance(each, bytes))


def _common_length(old: bytes, start: int, new: bytes, position: int) -> int:
    """Return how many bytes are equal from `old[start]` and `new[position]` on."""
    source = memoryview(old)[start:]
    low, high = 0, min(len(source), len(new) - position)
    while low < high:
        middle = (low + high + 1) // 2
        if new.startswith(source[low:middle], position + low):
            low = middle
        else:
            high = middle - 1
    return low
