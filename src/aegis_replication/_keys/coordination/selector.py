"""Filtering, sorting and limiting the items of a Read in bounded memory."""

from collections.abc import Callable
from operator import itemgetter
from typing import Any, Final, TypeAlias

from aegis_replication.state_machine.txn import Field, Read, TxnError, signed_lease

KeyItemPair: TypeAlias = tuple[bytes, Any]
"""A key and its stored item."""

FIELD_GETTERS: Final[dict[Field, Callable[[KeyItemPair], Any]]] = {
    "key": itemgetter(0),
    "value": lambda pair: pair[1][0],
    "version": lambda pair: pair[1][1],
    "created": lambda pair: pair[1][2 if len(pair[1]) > 2 else 1],
    "writes": lambda pair: pair[1][3] if len(pair[1]) > 2 else 1,
    "lease": lambda pair: signed_lease(pair[1][4]) if len(pair[1]) > 2 else 0,
}

_PAIR_OVERHEAD_BYTES: Final = 64
"""The size of a returned item besides its key and value. Replicated state depends on it: never change it."""


class Aborted(Exception):
    """Ends a Txn before it has written anything."""

    def __init__(self, error: TxnError) -> None:
        self.error = error


class Selector:
    """Collects the result of `read` from items in key order. Raises Aborted if the result exceeds `bytes_max`."""

    __slots__ = ("_bytes_max", "_filters", "_match_count", "_pairs", "_read", "_size_bytes")

    def __init__(self, read: Read, bytes_max: int) -> None:
        self._read, self._bytes_max = read, bytes_max
        filters = (FIELD_GETTERS["version"], *read.version_bounds), (FIELD_GETTERS["created"], *read.created_bounds)
        self._filters = [each for each in filters if each[1] or each[2]]
        self._pairs: list[KeyItemPair] = []
        self._match_count = self._size_bytes = 0

    @property
    def is_complete(self) -> bool:
        """Whether further items can't change the result."""
        return self._read.returns == "count" or 0 < self._read.scan_limit <= self._match_count

    def add(self, pair: KeyItemPair) -> bool:
        """Consider the next item, and return whether more are needed."""
        read = self._read
        for field, lowest, highest in self._filters:
            if field(pair) < lowest or (highest and field(pair) > highest):
                return True
        if read.returns == "keys" and read.order != "value":
            pair = _without_value(pair)
        self._pairs.append(pair)
        self._match_count += 1
        self._size_bytes += pair_bytes(pair)
        if 0 < 2 * read.limit < len(self._pairs) or self._size_bytes > 2 * self._bytes_max:
            self._sort_and_truncate()
        return self._match_count != read.scan_limit

    def finish(self) -> tuple[list[KeyItemPair], bool]:
        """Return the selected items, and whether the limit has cut any."""
        self._sort_and_truncate()
        pairs = list(map(_without_value, self._pairs)) if self._read.returns == "keys" else self._pairs
        return pairs, self._match_count > len(pairs)

    def _sort_and_truncate(self) -> None:
        """Sort the items, and drop those beyond the limit. The sort is stable in both directions."""
        read = self._read
        if read.limit or self._size_bytes <= self._bytes_max:
            self._pairs.sort(key=FIELD_GETTERS[read.order], reverse=read.is_descending)
        while 0 < read.limit < len(self._pairs):
            self._size_bytes -= pair_bytes(self._pairs.pop())
        if self._size_bytes > self._bytes_max:
            raise Aborted("too_large")


def pair_bytes(pair: KeyItemPair) -> int:
    """Return the size that an item counts for in a result."""
    return _PAIR_OVERHEAD_BYTES + len(pair[0]) + len(pair[1][0])


def _without_value(pair: KeyItemPair) -> KeyItemPair:
    """Return a key and its item with an empty value."""
    return pair[0], (b"", *pair[1][1:])
