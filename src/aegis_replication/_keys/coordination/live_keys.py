"""Reads that skip the keys whose ttl has ended, and that no Tick has removed yet.

Such keys are usually few, so a read just filters the store. One that meets many of them continues in steps, on a
snapshot of the store from its first step.
"""

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final

from aegis_replication._keys.coordination.items import expiry_of
from aegis_replication._keys.coordination.state import TrackedState, TrackingMachine
from aegis_replication._keys.reading import Readable
from aegis_replication.state_machine._persistent import OMITTED_BYTES_MAX
from aegis_replication.state_machine.base import STEP_KEYS, Steps, first_step
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX
from aegis_replication.state_machine.limits import VALUE_BYTES_HIGHEST
from aegis_replication.state_machine.message import Span, contains
from aegis_replication.state_machine.store import BYTES_PER_KEY, Stored

_PIECE_BYTES: Final = 32 * 1024  # of a snapshot, which is the work of one step
# More than any page reads, including the value that passes its limit, and the item that gives its cursor.
_PAGE_KEYS: Final = KEYS_PER_REPLY_MAX + 1
_PAGE_BYTES: Final = OMITTED_BYTES_MAX + 3 * VALUE_BYTES_HIGHEST

_Item = tuple[bytes, Stored]


class ManyEnded(Exception):
    """A range has more ended keys than one step may skip."""

    def __init__(self, span: Span, *, reverse: bool) -> None:
        self.span, self.reverse = span, reverse


class LiveKeys:
    """The store of a machine without the keys that have ended by now, for one query.

    A key that a prepared transaction locks is still there, as it is for commands: the transaction has read it in time.
    """

    def __init__(self, machine: TrackingMachine) -> None:
        self._store, self._now_ms, self._is_locked = machine.store, machine.now_ms, machine.is_key_locked

    def has_ended(self, key: bytes, item: Stored | None) -> bool:
        """Return whether an item of the store is hidden."""
        return 0 < expiry_of(item)[1] <= self._now_ms and not self._is_locked(key)

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item of `key`, or None."""
        item = self._store.get(key)
        return None if self.has_ended(key, item) else item

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[_Item]:
        """Iterate over the keys and items of [start, end). Raises ManyEnded."""
        work = 0
        for key, item in self._store.items(start, end, reverse=reverse):
            if not self.has_ended(key, item):
                yield key, item
            elif (work := work + 1 + len(item[0]) // BYTES_PER_KEY) > STEP_KEYS:
                raise ManyEnded((start, end), reverse=reverse)

    def read(self, answer: Callable[[Readable], Any]) -> Any:
        """Return the `answer` of a query on some keys or on one page of a range, or its Steps."""
        try:
            return answer(self)
        except ManyEnded as many:
            return first_step(self._read_page(answer, many.span, reverse=many.reverse))

    def _read_page(self, answer: Callable[[Readable], Any], span: Span, *, reverse: bool) -> Steps:
        """Collect as many items as any page and its cursor need, and return the `answer` from those."""
        page, size_bytes = deque[_Item](), 0
        for piece in self._pieces(span):
            page += piece
            size_bytes += sum(len(item[0]) for _, item in piece)
            # A snapshot can only be read in ascending order, so a reverse page is what remains at its end.
            while len(page) > _PAGE_KEYS or size_bytes > _PAGE_BYTES:
                if not reverse:
                    return answer(_Page(page))
                size_bytes -= len(page.popleft()[1][0])
            yield STEP_KEYS
        return answer(_Page(page))

    def count_in_steps(self, tracked: TrackedState, span: Span) -> Steps:
        """Return the number of keys that `span` had at the first step."""
        due = [*islice(tracked.due_keys(self._now_ms), STEP_KEYS + 1)]
        if len(due) <= STEP_KEYS:
            ended = sum(contains(span, key) and not self._is_locked(key) for key in due)
            return (yield from self._store.count_in_steps(*span)) - ended
        count = 0
        for number, piece in enumerate(self._pieces(span)):
            count += len(piece)
            if number:  # so that a small range takes one step
                yield STEP_KEYS
        return count

    def _pieces(self, span: Span) -> Iterator[list[_Item]]:
        """Yield the items that `span` has at the first call of `next`, in pieces, while writes continue."""
        for rows in self._store.snapshot(_PIECE_BYTES, span[0]):
            items: list[Any] = [(row[0], row[1:]) for row in rows if contains(span, row[0])]
            yield [each for each in items if not self.has_ended(*each)]
            if len(items) < len(rows):
                return


class _Page:
    """The collected items of the one range that a query reads."""

    def __init__(self, items: deque[_Item]) -> None:
        self._items = items

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item of `key`, or None."""
        return dict(self._items).get(key)

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[_Item]:
        """Iterate over the keys and items."""
        return reversed(self._items) if reverse else iter(self._items)
