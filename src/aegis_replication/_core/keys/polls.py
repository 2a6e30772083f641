"""The long polls that wait in one replica for a change in their range."""

from bisect import bisect_left
from collections.abc import Iterable, KeysView
from itertools import islice
from math import inf
from typing import Any, Final

import msgspec
from msgspec.structs import replace
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication._core.protocol.replies import Caller
from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.trimmed import has_key_in
from aegis_replication.state_machine.commands import encode_query, prefix_end
from aegis_replication.state_machine.coordination import Changes

POLLS_MAX: Final = 50_000
POLL_BYTES_MAX: Final = 16 * 1024 * 1024
"""How many polls may wait in one replica, and the total size of their ranges."""

_TURNOVER_MAX: Final = 0.25
"""When this share of the history has been written, all polls are answered, so that no cursor falls below the floor."""

_MATCHED_ROWS_MAX: Final = 50_000
"""A bound on the work of matching. After a larger command, all polls are woken, and each scans in pages."""


class _Poll(msgspec.Struct, frozen=True, gc=False):
    """A parked Changes query."""

    caller: Caller
    query: Changes
    prefix: bytes  # shared by all keys of the range
    length: int | None  # of the prefix; None: it is the only key
    deadline_ms: float
    size_bytes: int


class Polls:
    """Parked polls, indexed by prefix, so that the cost of a write doesn't grow with the number of idle watchers."""

    def __init__(self) -> None:
        self.parked: dict[int, _Poll] = {}  # by number, in the order of arrival
        self._by_prefix: dict[int | None, dict[bytes, set[int]]] = {}  # by `_Poll.length`, then by the prefix
        self._deadlines: Any = SortedList()
        self._last_poll_number = self._size_bytes = 0
        # Invariant: no row of `_history` up to `_revision` matches a parked poll.
        self._history: History | None = None
        self._revision = self._written_bytes = 0
        self._turnover = 0.0

    @property
    def deadline_ms(self) -> float:
        """When the next poll times out."""
        return self._deadlines[0][0] if self.parked else inf

    def park(self, caller: Caller, query: Changes, history: History, revision: int, now_ms: float) -> bool:
        """Park a poll that has found no change up to the current `revision`. Return False if too many wait."""
        size_bytes = len(query.start) + len(query.end or b"")
        if len(self.parked) >= POLLS_MAX or self._size_bytes + size_bytes > POLL_BYTES_MAX:
            return False
        if not self.parked:
            self._history, self._revision = history, revision
            self._written_bytes, self._turnover = history.appended_bytes, 0.0
        self._last_poll_number += 1
        self._size_bytes += size_bytes
        is_single_key = query.end == query.start + b"\0"
        prefix = query.start if is_single_key else common_prefix(query.start, query.end)
        poll = _Poll(caller, query, prefix, None if is_single_key else len(prefix), now_ms + query.wait_ms, size_bytes)
        self.parked[self._last_poll_number] = poll
        self._by_prefix.setdefault(poll.length, {}).setdefault(prefix, set()).add(self._last_poll_number)
        self._deadlines.add((poll.deadline_ms, self._last_poll_number))
        return True

    def take_ready(self, history: History, revision: int, now_ms: float) -> list[tuple[Caller, bytes]]:
        """Remove the polls that match a new row or have timed out, and return them as queries that don't wait."""
        if history is not self._history or history.floor > self._revision:
            return self.take_all()
        ready = self._take(self._match(history)) if revision != self._revision else []
        self._revision = revision
        while self.parked and self._deadlines[0][0] <= now_ms:
            ready += self._take([self._deadlines[0][1]])
        return ready + self.take_all() if self._turnover >= _TURNOVER_MAX else ready

    def take_all(self) -> list[tuple[Caller, bytes]]:
        """Remove all polls, and return them as queries that don't wait."""
        return self._take(self.parked)

    def _match(self, history: History) -> Iterable[int]:
        """Return the numbers of the polls whose range holds a key that changed after `_revision`."""
        keys = sorted([row[2] for row in islice(history.rows.since(self._revision + 1), _MATCHED_ROWS_MAX)])
        if len(keys) == _MATCHED_ROWS_MAX:
            return self.parked
        written_bytes, self._written_bytes = history.appended_bytes - self._written_bytes, history.appended_bytes
        self._turnover += max(len(keys) / history.rows_max, written_bytes / history.bytes_max)
        return [
            number
            for length, numbers in self._by_prefix.items()
            for prefix in _prefixes_of(keys, numbers.keys(), length)
            for number in numbers[prefix]
            if has_key_in(keys, (query := self.parked[number].query).start, query.end)
        ]

    def _take(self, numbers: Iterable[int]) -> list[tuple[Caller, bytes]]:
        """Remove polls, and return them as queries that skip the rows which are known not to match."""
        queries = []
        for number in sorted(numbers):
            poll = self.parked.pop(number)
            self._size_bytes -= poll.size_bytes
            self._deadlines.remove((poll.deadline_ms, number))
            self._unindex(number, poll.prefix, poll.length)
            revision, position = max((poll.query.revision, poll.query.position), (self._revision + 1, 0))
            query = replace(poll.query, revision=revision, position=position, wait_ms=0)
            queries.append((poll.caller, encode_query(query)))
        if not self.parked:
            self._history = None  # a snapshot may replace it, and its memory must be freed then
        return queries

    def _unindex(self, number: int, prefix: bytes, length: int | None) -> None:
        """Remove a poll from the index of prefixes."""
        numbers = self._by_prefix[length]
        numbers[prefix].remove(number)
        if not numbers[prefix]:
            del numbers[prefix]
        if not numbers:
            del self._by_prefix[length]


def _prefixes_of(keys: list[bytes], prefixes: KeysView[bytes], length: int | None) -> Iterable[bytes]:
    """Return those `prefixes` that are the first `length` bytes of one of the sorted `keys`.

    It walks the smaller side, so the work for all lengths together is bounded by the number of polls.
    """
    if len(keys) <= len(prefixes):
        return prefixes & {key[:length] for key in keys}
    return [each for each in prefixes if (at := bisect_left(keys, each)) < len(keys) and keys[at][:length] == each]


def common_prefix(start: bytes, end: bytes | None) -> bytes:
    """Return the longest prefix that all keys of [start, end) share."""

    def is_too_long(length: int) -> bool:
        """Return whether the range has a key that lacks the first `length` bytes of `start`."""
        return (after := prefix_end(start[:length])) is not None and (end is None or after < end)

    return start[: bisect_left(range(len(start)), True, key=is_too_long) - 1] if is_too_long(len(start)) else start
