"""The order in which the waiters of locks have arrived, which is that of their keys' versions.

None of this is replicated or stored. A query builds the order from the store, and later ones update it from the
history, so writes don't pay for it.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.tables import HistoryRow
from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.store import OrderedStore

KEYS_MAX: Final = 100_000
"""How many keys the orders of one replica have in all. A group has no more leases than that."""

_KEPT_KEYS_MIN: Final = 8  # a shorter order is rebuilt for each query
_ROWS_PER_KEY: Final = 8  # skipping so many rows of the history costs about as much as reading one key


class Arrivals:
    """The keys under recently queried prefixes, each as a SortedList of (version, key)."""

    def __init__(self) -> None:
        self._kept: dict[bytes, tuple[Any, int, int]] = {}  # with history id and revision; least recently used first
        self._key_count = 0

    def order(self, prefix: bytes, store: OrderedStore, history: History, revision: int) -> tuple[Any, int]:
        """Return the order of `prefix` at the current `revision`, and the number of rows that were scanned for it.

        The order is None if it would have more than KEYS_MAX keys.
        """
        order, history_id, known = self._kept.pop(prefix, ((), 0, 0))
        self._key_count -= len(order)
        rows_max = _ROWS_PER_KEY * len(order) if history_id == history.id and known >= history.floor else 0
        rows = list(islice(history.rows.since(known + 1), rows_max))
        if (scanned := len(rows)) < rows_max:
            _update(order, prefix, rows)
        else:
            items = islice(store.items(prefix, prefix_end(prefix)), KEYS_MAX + 1)
            order = SortedList((item[1], key) for key, item in items)
            scanned += len(order)
        if len(order) > KEYS_MAX:
            return None, scanned
        if len(order) >= _KEPT_KEYS_MIN:
            self._kept[prefix] = order, history.id, revision
            self._key_count += len(order)
            while self._key_count > KEYS_MAX:
                self._key_count -= len(self._kept.pop(next(iter(self._kept)))[0])
        return order, scanned

    def clear(self) -> None:
        """Forget all orders. A split needs that, because it removes keys without a row in the history."""
        self._kept.clear()
        self._key_count = 0


def _update(order: Any, prefix: bytes, rows: Iterable[HistoryRow]) -> None:
    """Apply the rows under `prefix` to `order`."""
    for _, _, key, before, after, _ in rows:
        if key.startswith(prefix):
            if before:
                order.remove((before[1], key))
            if after:
                order.add((after[1], key))
