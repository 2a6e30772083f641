"""The execution of a Txn. It is planned without changing the store, so a failed Txn needs no rollback."""

import operator
from collections.abc import Callable, Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any, Final, TypeAlias

from aegis_replication._base.key_ranges import KeyRanges
from aegis_replication._keys.coordination.items import expiry_of, item_after_write
from aegis_replication._keys.coordination.selector import (
    FIELD_GETTERS,
    Aborted,
    KeyItemPair,
    Selector,
    pair_bytes,
)
from aegis_replication._keys.coordination.state import (
    NOT_TRACKED,
    HistoricalStoreView,
    TrackedState,
    TrackingMachine,
)
from aegis_replication.state_machine.base import INVALID, Failure, Steps
from aegis_replication.state_machine.commands import Delete, DeleteRange, Operation, Store
from aegis_replication.state_machine.coordination import Header
from aegis_replication.state_machine.store import Stored
from aegis_replication.state_machine.txn import (
    ALWAYS,
    Compare,
    If,
    Outcome,
    Read,
    Remove,
    Txn,
    TxnError,
    TxnResult,
    Write,
)

RESULT_BYTES_MAX: Final = 7 * 1024 * 1024  # leaves room for the outcomes within the largest reply
EXTRA_ROWS_MAX: Final = 1_000_000
"""The size of the items that a Txn may return, and the rows that it may examine beyond one pass over the store.

Replicated state depends on both: never change them.
"""

QUERY_ROWS_MAX: Final = 10_000
"""The rows that a Txn may examine as a query, which runs within one turn."""

_HISTORY_SKIP_COST_DIVISOR: Final = 16  # skipping a row of the history is that much cheaper than examining an item
_COMPARISON_OPERATORS: Final = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, ">": operator.gt}

Overlay: TypeAlias = dict[bytes, Stored | None]
"""The keys whose items differ from those in the store. None means that a key is absent."""


def apply_txn(machine: TrackingMachine, transact: Callable[[Iterable[Operation], int], Steps], txn: Txn) -> Steps:
    """Execute a Txn as a command, in steps. `transact` applies operations atomically with a given version."""
    if machine.tracked is None:
        return NOT_TRACKED
    plan = TxnPlan(machine, machine.tracked)
    try:
        outcomes = yield from plan.build(txn)
    except Aborted as aborted:
        return plan.result([], aborted.error)
    yield from transact(plan.operations, machine.revision + 1)
    return plan.result(outcomes)


def answer_txn(machine: TrackingMachine, txn: Txn, *, needs_log: bool = False) -> TxnResult | Failure:
    """Execute a Txn as a query. Beyond QUERY_ROWS_MAX, or if it `needs_log`, the result has the error "too_large"."""
    if not txn.is_read_only:
        return Failure(INVALID, "a Txn that writes is not a query: send it as a command")
    if machine.tracked is None:
        return NOT_TRACKED
    plan = TxnPlan(machine, machine.tracked, is_query=True)
    steps, rows = plan.build(txn), 0
    try:
        while rows <= QUERY_ROWS_MAX and not needs_log:
            rows += next(steps)
    except StopIteration as end:
        return plan.result(end.value)
    except Aborted as aborted:
        return plan.result([], aborted.error)
    finally:
        machine.tracked.scanned_rows += rows * _HISTORY_SKIP_COST_DIVISOR
    return plan.result([], "too_large")


class TxnPlan:
    """Computes the outcomes of one Txn, and the `operations` that apply its writes."""

    __slots__ = (
        "_bytes_left",
        "_is_query",
        "_machine",
        "_rows_left",
        "_state",
        "_planned_writes",
        "_removed",
        "_removed_count",
        "operations",
    )

    def __init__(self, machine: TrackingMachine, state: TrackedState, *, is_query: bool = False) -> None:
        self._machine, self._state, self._is_query = machine, state, is_query
        self._bytes_left, self._rows_left = RESULT_BYTES_MAX, len(machine.store) + EXTRA_ROWS_MAX
        self._planned_writes: Overlay = {}  # only the keys of Write steps
        # The ranges of Remove steps, and the number of their stored keys that aren't in `_planned_writes`. Toward the
        # limit of examined rows, each such key counts like an entry of `_planned_writes`.
        self._removed, self._removed_count = KeyRanges(), 0
        self.operations: list[Operation] = []

    def build(self, txn: Txn) -> Steps:
        """Return the outcome of each step. Raises Aborted if a step fails."""
        taken = {ALWAYS}
        outcomes: list[Outcome | bool | None] = []
        for number, step in enumerate(txn.steps, 1):
            outcome: Outcome | bool | None
            if step.branch not in taken:
                outcome = None
            elif isinstance(step, If):
                outcome = True
                for compare in step.compares:
                    outcome = outcome and (yield from self._compare_holds(compare))
                taken.add(number if outcome else -number)
            elif isinstance(step, Write):
                outcome = self._write(step)
                yield 1
            else:
                outcome = yield from (self._read(step) if isinstance(step, Read) else self._remove(step))
            outcomes.append(outcome)
        return outcomes

    def result(self, outcomes: list[Outcome | bool | None], error: TxnError | None = None) -> TxnResult:
        """Return a result whose header describes the machine's current state."""
        machine, history, clock_ms = self._machine, self._state.history, self._state.leases.clock_ms
        header = Header(history.id, machine.revision, history.floor, machine.term, machine.now_ms, clock_ms)
        return TxnResult(header, outcomes, error)

    # --- steps ---

    def _compare_holds(self, compare: Compare) -> Steps:
        """Return whether a compare holds on the state before the Txn."""
        relation, field = _COMPARISON_OPERATORS[compare.relation], FIELD_GETTERS[compare.field]
        operand = compare.operand
        holds = isinstance(operand, int) and relation(0, operand)

        def check(pair: KeyItemPair) -> bool:
            """Compare one item."""
            nonlocal holds
            holds = relation(field(pair), operand)
            return bool(holds)

        yield from self._scan(compare, {}, None, check)
        return holds

    def _read(self, read: Read) -> Steps:
        """Return the selected items and the key count of a range."""
        is_past = self._is_past(read.at)
        overlay = yield from (self._past_overlay(read) if is_past else self._own_writes(read))
        removed = None if is_past else self._removed
        selector = Selector(read, self._bytes_left)
        count = None if selector.is_complete else (yield from self._scan(read, overlay, removed, selector.add))
        if count is None:
            count = yield from self._count(read, overlay, removed or KeyRanges())
        pairs, has_more = selector.finish()
        return Outcome(self._revision(), list(map(self._charge_returned_item, pairs)), count, has_more)

    def _write(self, write: Write) -> Outcome:
        """Plan the write of one key."""
        machine, key = self._machine, write.key
        before: Any = self._planned_writes[key] if key in self._planned_writes else machine.store.get(key)
        if before and self._removed_count and key not in self._planned_writes and key in self._removed:
            before, self._removed_count = None, self._removed_count - 1
        if before is None and (write.value is None or write.lease is None):
            raise Aborted("key_not_found")
        lease, expires_ms = expiry_of(before) if write.lease is None else (write.lease, 0)
        if lease and self._state.leases.get(lease) is None:
            raise Aborted("lease_not_found")
        value = before[0] if write.value is None else write.value
        self._planned_writes[key] = item_after_write(before, value, machine.revision + 1, lease, expires_ms)
        self.operations.append(Store(key, value, lease, expires_ms and max(expires_ms - machine.now_ms, 1)))
        return Outcome(
            self._revision(), [self._charge_returned_item((key, before))] if before and write.returns_previous else []
        )

    def _remove(self, remove: Remove) -> Steps:
        """Plan the deletion of a range."""
        previous: list[KeyItemPair] = []

        def delete(pair: KeyItemPair) -> bool:
            """Plan the deletion of one key."""
            if pair[0] in self._planned_writes:
                self._planned_writes[pair[0]] = None
            else:
                self._removed_count += 1
            if remove.returns_previous:
                previous.append(self._charge_returned_item(pair))
            return True

        count = yield from self._scan(remove, (yield from self._own_writes(remove)), self._removed, delete)
        if count:
            start, end = remove.start, remove.end
            self._removed.add(start, end)
            self.operations.append(Delete(start) if _is_one_key(remove) else DeleteRange(start, end))
        return Outcome(self._revision(), previous, count)

    def _revision(self) -> int:
        """Return the revision after the steps so far."""
        return self._machine.revision + bool(self.operations)

    # --- views of the store ---

    def _is_past(self, at: int) -> bool:
        """Return whether `at` names a revision. Raises Aborted if that revision can't be read.

        As in etcd, -1 means "now" until the history is first trimmed.
        """
        current, floor = self._machine.revision, self._state.history.floor
        if at > current:
            raise Aborted("future_revision")
        if at not in (0, current) and at < (floor + 1 if floor else -1):
            raise Aborted("compacted")
        return at > 0

    def _past_overlay(self, read: Read) -> Steps:
        """Return the overlay that shows a range as of the revision `read.at`."""
        overlay: Overlay = {}
        start, end = read.start, read.end
        if self._prefers_index(read):
            past = HistoricalStoreView(self._machine.store, self._state, read.at)
            for key, former, item in past.versions(start, end):
                if former is not item:
                    overlay[key] = former
                yield self._charge_examined_rows()
            return overlay
        for number, (_, _, key, before, _, _) in enumerate(self._state.history.rows.since(read.at + 1), 1):
            if start <= key and (end is None or key < end) and key not in overlay:
                overlay[key] = before
                yield self._charge_examined_rows()
            elif not number % _HISTORY_SKIP_COST_DIVISOR:
                yield self._charge_examined_rows()
        return overlay

    def _prefers_index(self, read: Read) -> bool:
        """Return whether looking up each key of a range is cheaper than reading the history since `read.at`.

        A command always reads the history, because the rows that it examines determine its replicated result.
        """
        if not self._is_query:
            return False
        history, span = self._state.history, (read.start, read.end)
        since = history.rows.since(read.at + 1)
        rows = islice(since, 0, QUERY_ROWS_MAX * _HISTORY_SKIP_COST_DIVISOR, _HISTORY_SKIP_COST_DIVISOR)
        keys = chain(self._machine.store.keys(*span), history.by_key.removed(*span, reverse=False))
        return all(next(rows, None) for _ in keys)  # whether the keys run out first

    def _own_writes(self, span: Read | Remove) -> Steps:
        """Return the overlay that shows the keys of earlier Write steps in a range."""
        if _is_one_key(span):
            return {span.start: self._planned_writes[span.start]} if span.start in self._planned_writes else {}
        overlay: Overlay = {}
        if self._removed_count:
            yield self._charge_examined_rows(self._removed_count)
        for key, item in self._planned_writes.items():
            if span.start <= key and (span.end is None or key < span.end):
                overlay[key] = item
            yield self._charge_examined_rows()
        return overlay

    def _scan(
        self,
        span: Compare | Read | Remove,
        overlay: Overlay,
        removed: KeyRanges | None,
        visit: Callable[[KeyItemPair], bool],
    ) -> Steps:
        """Visit the items of a range in key order, and return their number. If `visit` returns False, return None."""
        store, count, previous = self._machine.store, 0, None
        pairs: Iterable[KeyItemPair]
        pairs = [(span.start, store.get(span.start))] if _is_one_key(span) else store.items(span.start, span.end)
        if removed is not None and self._removed_count:
            pairs = _hide_removed(pairs, overlay, removed)
        if overlay:  # of equal keys, the merge yields the overlay's first
            pairs = merge(((key, overlay[key]) for key in sorted(overlay)), pairs, key=FIELD_GETTERS["key"])
        yield self._charge_examined_rows()
        for pair in pairs:
            if pair[0] != previous and pair[1] is not None:
                count += 1
                if not visit(pair):
                    return None
            previous = pair[0]
            yield self._charge_examined_rows()
        return count

    def _count(self, read: Read, overlay: Overlay, removed: KeyRanges) -> Steps:
        """Return the number of keys in a range, including the effects of this Txn's earlier steps.

        Only some stores scan the keys to count them. Charging those keys against the limit on examined rows would
        abort the Txn on some replicas and not on others, so they are free.
        """
        store, count = self._machine.store, 0
        for start, end in removed.gaps(read.start, read.end):
            if store.counts_by_scanning:
                for _ in store.keys(start, end):
                    count += 1
                    yield 1
            else:
                count += store.count(start, end)
        for key, item in overlay.items():
            count += (item is not None) - (key not in removed and store.get(key) is not None)
            yield 1
        return count

    # --- limits ---

    def _charge_examined_rows(self, count: int = 1) -> int:
        """Count rows against the limit, and return their work."""
        self._rows_left -= count
        if self._rows_left < 0:
            raise Aborted("too_large")
        return count

    def _charge_returned_item(self, pair: KeyItemPair) -> KeyItemPair:
        """Count an item against the limit of the result, and return the item."""
        self._bytes_left -= pair_bytes(pair)
        if self._bytes_left < 0:
            raise Aborted("too_large")
        return pair


def _hide_removed(pairs: Iterable[KeyItemPair], overlay: Overlay, removed: KeyRanges) -> Iterator[KeyItemPair]:
    """Yield stored `pairs`. Each removed key that `overlay` lacks comes first as absent, as it would from there."""
    for key, item in pairs:
        if item is not None and key in removed and key not in overlay:
            yield key, None
        yield key, item


def _is_one_key(span: Compare | Read | Remove) -> bool:
    """Return whether a range can hold only its start."""
    return span.end == span.start + b"\0"
