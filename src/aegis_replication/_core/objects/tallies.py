"""Tallies, which keep the counters in an object small while garbage can't be collected.

A process adds its updates of a ResettableCounter, or of an element of a Bag, to one `Tally`. A removal through another
node must not drop that entry, because its owner may be adding to it. It marks the amounts that it has seen as undone.
Only the owner drops a tally, or the collector once a member has closed it. See docs/internals/why-it-is-safe.md.
"""

from collections.abc import Container, Iterable
from heapq import nsmallest
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication.crdt import Bag, CausalContext, Delta, Replica, ResettableCounter
from aegis_replication.crdt._incremental import ENTRIES_PER_STEP, Steps, batches, merge_stores, state_of
from aegis_replication.crdt.counters import Tally
from aegis_replication.crdt.kernel import Kind, Shape, Store, kind_named, nested
from aegis_replication.errors import ContextTooOld
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import COUNT_MAX

READ_TALLIES_MAX: Final = 1000
"""The most tallies whose totals a read context carries, so that it fits into a call."""

TOTAL_PREFIXES: Final = ("(plus)", "(minus)")
"""The prefixes of the actors under which a read context carries the totals of a tally."""

Place: TypeAlias = tuple[Any, ...]
"""The keys that lead from an object's store to the entries of one counter."""


class Placed(NamedTuple):
    """A tally and its position in an object."""

    place: Place
    dot: Dot
    tally: Tally


def can_hold_counts(kind: type[Kind]) -> bool:
    """Return whether a store of type `kind` can have the entries of a resettable count."""
    return kind is ResettableCounter or kind is Bag or kind.SHAPE is Shape.FIELDS


def find(kind: type[Kind], store: Store, place: Place = ()) -> Steps[list[Placed]]:
    """Return the tallies in a store."""
    found: list[Placed] = []
    if not can_hold_counts(kind):
        return found
    for batch in batches(store.items()):
        for key, below in batch:
            if kind is not ResettableCounter:
                found += yield from find(ResettableCounter if kind is Bag else kind_named(key[0]), below, (*place, key))
            elif type(below) is Tally:
                found.append(Placed(place, key, below))
        if len(batch) == ENTRIES_PER_STEP:
            yield 1
    return found


class OpenTallies:
    """The tallies of one object to which this process may still add."""

    __slots__ = ("_dots", "_undone")

    def __init__(self) -> None:
        self._dots: dict[Place, Dot] = {}
        self._undone: dict[Place, None] = {}  # where a removal may have spent the tally

    def add(self, replica: Replica, update: Delta, imported: Container[str]) -> Delta:
        """Turn an applied update of a counter into a part of a tally. Return the delta to merge and send instead."""
        place, dot, (plus, minus) = _only_entry(update.store)
        leaf, first = _leaf_at(replica, place), self._dots.get(place)
        old = leaf.get(first)
        if old and not old.is_spent and max(old.plus + plus, old.minus + minus) <= COUNT_MAX:
            tally = Tally(old.plus + plus, old.minus + minus, old.undone_plus, old.undone_minus, dot[1])
            return Delta(update.kind, nested(place, {first: tally}), CausalContext.of([self._dots[place], dot]))
        gone = [self._dots.pop(place)] if old and old.is_spent else []
        # The collector can add closed tallies only to a plain entry, so the counter needs one.
        if any(type(leaf[each]) is not Tally and each != dot and each[0] not in imported for each in leaf):
            leaf[dot], self._dots[place] = Tally(plus, minus, 0, 0, dot[1]), dot
        return Delta(update.kind, nested(place, {dot: leaf[dot]}), CausalContext.of([*gone, dot]))

    def note_removal(self, tallies: Iterable[Placed]) -> None:
        """Record that a removal affects these tallies."""
        self._undone.update((place, None) for place, dot, _ in tallies if self._dots.get(place) == dot)

    def pop_spent(self, replica: Replica) -> list[Dot]:
        """Close the tallies that removals have undone entirely, and return their dots."""
        spent: list[Dot] = []
        while self._undone:
            place, _ = self._undone.popitem()
            tally = _leaf_at(replica, place).get(self._dots.get(place))
            if place in self._dots and (tally is None or tally.is_spent):
                spent.append(self._dots.pop(place))
        return spent


def removal(
    kind: type[Kind], dots: CausalContext, tallies: list[Placed], actor: str, read: CausalContext | None = None
) -> Steps[Delta]:
    """Return the delta with which `actor` removes `dots`, whose entries include `tallies`.

    With a client's `read` context, a tally loses only what was read. Raises ContextTooOld if that is unknown.
    """
    store: Store = {}
    unchanged: list[Dot] = []
    for batch in batches(tallies):
        for place, dot, tally in batch:
            if dot in dots:
                plus, minus = _totals_read(dot, tally, read)
                left = tally.join(tally._replace(undone_plus=plus, undone_minus=minus))
                if dot[0] == actor and left.is_spent:
                    continue
                if left == tally:
                    unchanged.append(dot)
                else:
                    merge_stores(store, nested(place, {dot: left}))
        yield 1
    return Delta(kind, store, dots.without(unchanged))


def add_totals(read: CausalContext, tallies: list[Placed]) -> None:
    """Add the totals of the most recently updated tallies to a read context."""
    for _, dot, tally in nsmallest(READ_TALLIES_MAX, tallies, lambda each: read.highest(each.dot[0]) - each.tally.last):
        for name, total in zip(_total_names(dot), (tally.plus, tally.minus)):
            if total:
                read.add_run(name, 1, total)


def _totals_read(dot: Dot, tally: Tally, read: CausalContext | None) -> tuple[int, int]:
    """Return the increments and decrements of a tally that a client has read."""
    if read is None or tally.is_spent or (dot[0], tally.last) in read:
        return tally.plus, tally.minus
    plus, minus = map(read.highest, _total_names(dot))
    if not plus and not minus:
        raise ContextTooOld("the counter has changed since the read, whose context lacks its totals: read again")
    return min(plus, tally.plus), min(minus, tally.minus)


def _total_names(dot: Dot) -> list[str]:
    """Return the actors under which a read context carries the totals of the tally with this dot."""
    return [f"{prefix}{dot[1]}:{dot[0]}" for prefix in TOTAL_PREFIXES]


def _only_entry(store: Store) -> tuple[Place, Dot, Any]:
    """Return the place, the dot and the payload of the only entry of a store."""
    place: Place = ()
    while True:
        ((key, below),) = store.items()
        if type(below) is not dict:
            return place, key, below
        place, store = (*place, key), below


def _leaf_at(replica: Replica, place: Place) -> Store:
    """Return the entries of the counter at `place`."""
    store = state_of(replica).store
    for key in place:
        store = store.get(key, {})
    return store
