"""Grow-only, two-phase, add-wins and remove-wins sets, and a multiset."""

from collections.abc import Iterable, Iterator
from typing import Any, ClassVar, Final

from aegis_replication._base.arguments import several
from aegis_replication.crdt.counters import fold, larger, net, read_count
from aegis_replication.crdt.delta import Delta, Round
from aegis_replication.crdt.flags import read_bool
from aegis_replication.crdt.kernel import CausalContext, Changes, Shape, Store, copied
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.values import Key, canonical, checked_key
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import count

NO_DOTS: Store = {}
"""The leaf of an absent element. Must not be mutated."""

_UNCACHED_DOTS_MAX: Final = 8  # of an element of a Bag


class ElementSet(Replica):
    """The base class of sets, which provides the read operations. The store maps element -> dot -> payload."""

    __slots__ = ()
    SHAPE: ClassVar[Shape] = Shape.MAP
    read_payload: ClassVar[Any] = staticmethod(read_bool)

    def value(self) -> set[Any]:
        """Return the elements as a new set."""
        return {element for element, leaf in self._store.items() if self._is_present(leaf)}

    def elements(self) -> list[Any]:
        """Return the elements, sorted by their encoding."""
        return sorted(self.value(), key=canonical)

    def __contains__(self, element: object) -> bool:
        return self._is_present(self._store.get(checked_key(element), NO_DOTS))

    def __iter__(self) -> Iterator[Any]:
        return iter(self.elements())

    def __len__(self) -> int:
        return sum(map(self._is_present, self._store.values()))

    @classmethod
    def has_content(cls, store: Store) -> bool:
        """Return whether the store has visible content."""
        return any(map(cls._is_present, store.values()))

    @staticmethod
    def _is_present(leaf: Store) -> bool:
        return bool(leaf)

    def _replace(self, element: Key, payload: Any, gone: list[Dot]) -> Delta:
        """Replace the element's dots `gone` with one new dot, keeping its other dots."""
        old = self._store.get(element, NO_DOTS)
        dot = self._mint_dots()
        new = {dot: payload}
        self._store[element] = new if len(gone) == len(old) else _without_dots(old, gone) | new
        return self._emit({element: new}, gone)

    def _remove_element_dots(self, element: Key, gone: list[Dot]) -> Delta:
        if gone:
            if left := _without_dots(self._store[element], gone):
                self._store[element] = left
            else:
                del self._store[element]
        return self._emit({element: {}}, gone)


class GSet(ElementSet):
    """A grow-only set. In an ORMap, removing its key removes the observed adds."""

    __slots__ = ()
    NAME: ClassVar[str] = "GSet"

    def add(self, element: Any) -> Delta:
        """Add an element and return the delta.

        Adding a present element does nothing, except in an ORMap, where the add must survive a concurrent removal.
        """
        element = checked_key(element)
        old = self._store.get(element, NO_DOTS)
        if old and self._parent is None:
            return self._emit({})
        return self._replace(element, True, [*old])

    def __len__(self) -> int:
        return len(self._store)


class TwoPSet(ElementSet):
    """A two-phase set: a removed element leaves a permanent tombstone and can't be added again."""

    __slots__ = ()
    NAME: ClassVar[str] = "TwoPSet"
    IS_RESETTABLE: ClassVar[bool] = False

    def add(self, element: Any) -> Delta:
        """Add an element unless it is present or was removed, and return the delta."""
        element = checked_key(element)
        if element in self._store:
            return self._emit({})
        return self._replace(element, True, [])

    def remove(self, element: Any) -> Delta:
        """Permanently remove an element if it is present, and return the delta."""
        element = checked_key(element)
        leaf = self._store.get(element, NO_DOTS)
        return self._replace(element, False, [*leaf]) if self._is_present(leaf) else self._emit({})

    def is_removed(self, element: Any) -> bool:
        """Return whether the element has been removed."""
        return not all(self._store.get(checked_key(element), NO_DOTS).values())

    @staticmethod
    def _is_present(leaf: Store) -> bool:
        return bool(leaf) and all(leaf.values())


class ORSet(ElementSet):
    """An observed-remove set, in which an add wins over a concurrent remove. Removal leaves no tombstone.

    With a read `context`, an update supersedes only the adds that the client had read.
    """

    __slots__ = ()
    NAME: ClassVar[str] = "ORSet"

    def add(self, element: Any, *, context: CausalContext | None = None) -> Delta:
        """Add an element and return the delta."""
        if type(element) is not str or not element.isascii():
            element = checked_key(element)
        old = self._store.get(element)
        if old is None:
            if context is not None:
                self._check_read(context)
            dot = self._mint_dots()
            leaf = self._store[element] = {dot: True}
            return self._emit({element: leaf})
        return self._replace(element, True, self._observed_dots(old, context))

    def update(self, elements: Iterable[Any]) -> Delta:
        """Add several elements and return one delta. This is several times faster than repeated calls to `add`."""
        keys = list(dict.fromkeys(map(checked_key, several("elements", elements))))
        if not keys:
            return self._emit({})
        actor, first = self._mint_dots(len(keys))
        dots = [(actor, number) for number in range(first, first + len(keys))]
        fragment = {key: {dot: True} for key, dot in zip(keys, dots)}
        store = self._store
        gone = [dot for key in keys if key in store for dot in store[key]]
        store.update(fragment)
        return self._emit(fragment, gone)

    def remove(self, element: Any, *, context: CausalContext | None = None) -> Delta:
        """Remove the observed adds of an element, if any, and return the delta. A concurrent add wins."""
        element = checked_key(element)
        return self._remove_element_dots(element, self._observed_dots(self._store.get(element, NO_DOTS), context))

    def clear(self) -> Delta:
        """Remove all observed adds and return the delta."""
        gone = dict(self._store)
        self._store.clear()
        return self._emit({element: {} for element in gone}, [dot for leaf in gone.values() for dot in leaf])

    def __len__(self) -> int:
        return len(self._store)


class RWSet(ElementSet):
    """A remove-wins set: an element is present only if each of its removes was observed by an add.

    Removal leaves a tombstone, which `collect` drops.
    """

    __slots__ = ()
    NAME: ClassVar[str] = "RWSet"

    def add(self, element: Any, *, context: CausalContext | None = None) -> Delta:
        """Add an element and return the delta. A concurrent remove wins."""
        element = checked_key(element)
        return self._replace(element, True, self._observed_dots(self._store.get(element, NO_DOTS), context))

    def remove(self, element: Any, *, context: CausalContext | None = None) -> Delta:
        """Remove an element, overriding concurrent adds, and return the delta."""
        element = checked_key(element)
        return self._replace(element, False, self._observed_dots(self._store.get(element, NO_DOTS), context))

    @staticmethod
    def _is_present(leaf: Store) -> bool:
        return bool(leaf) and all(leaf.values())

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        """Drop stable tombstones and the adds that they override. Return the number of entries removed.

        An add outside the cut may have observed the remove in a delta that hasn't arrived, so both are kept until a
        later cut.
        """
        gone_count = 0
        for element, leaf in [*store.items()]:
            removes = [dot for dot, is_add in leaf.items() if not is_add]
            adds = [dot for dot, is_add in leaf.items() if is_add]
            if any(dot in cut for dot in removes) and all(dot in cut for dot in adds):
                left = {dot: is_add for dot, is_add in leaf.items() if not is_add and dot not in cut}
                gone_count += len(leaf) - len(left)
                if left:
                    store[element] = left
                else:
                    del store[element]
        return gone_count


class Bag(ElementSet):
    """A multiset, which keeps a resettable count for each element."""

    __slots__ = ("_open", "_open_max", "_sums")
    NAME: ClassVar[str] = "Bag"
    _HAS_LONG_LEAVES: ClassVar[bool] = True
    read_payload = staticmethod(read_count)

    def add(self, element: Any, times: int = 1) -> Delta:
        """Add `times` occurrences of an element and return the delta."""
        return self._change(checked_key(element), count(times, "times", least=1), 0)

    def remove(self, element: Any, times: int = 1) -> Delta:
        """Remove up to `times` occurrences of an element and return the delta.

        If two replicas both remove the last occurrence, the bag shows 0 but holds -1, so the next `add` only brings it
        back to 0. Call `discard` first to start from 0 again.
        """
        element = checked_key(element)
        taken = min(count(times, "times", least=1), self.count(element))
        return self._change(element, 0, taken) if taken else self._emit({})

    def discard(self, element: Any, *, context: CausalContext | None = None) -> Delta:
        """Undo the element's observed updates, or only those in the read `context`, and return the delta."""
        element = checked_key(element)
        self._sums.pop(element, None)
        return self._remove_element_dots(element, self._observed_dots(self._store.get(element, NO_DOTS), context))

    def count(self, element: Any) -> int:
        """Return the number of occurrences, or 0 if concurrent removes exceed the adds."""
        return max(0, self._net(checked_key(element)))

    def value(self) -> dict[Any, int]:  # type: ignore[override]  # a bag's value is its counts
        """Return a dict of the elements and their counts."""
        return {element: times for element in self._store if (times := self._net(element)) > 0}

    def elements(self) -> list[Any]:
        """Return each element as often as it occurs, sorted by encoding."""
        counts = self.value()
        return [each for element in sorted(counts, key=canonical) for each in [element] * counts[element]]

    def __contains__(self, element: object) -> bool:
        return self.count(element) > 0

    def __len__(self) -> int:
        return sum(self.value().values())

    @staticmethod
    def _is_present(leaf: Store) -> bool:
        return net(leaf) > 0

    @classmethod
    def resolve(cls, dot: Dot, mine: Any, theirs: Any) -> Any:
        """Return the later of two totals of one dot."""
        return larger(dot, mine, theirs)

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        """Compact the totals in the stable cut and return the number of entries removed."""
        return sum(fold(leaf, cut) for leaf in store.values())

    def _init_state(self, store: Store, context: CausalContext, stable: CausalContext, settings: Any) -> None:
        super()._init_state(store, context, stable, settings)
        # The round that receives each element's next update, unless it has been closed or discarded.
        self._open: dict[Key, Round] = {}
        self._open_max = 0  # with more, the closed ones are dropped
        # Element -> the length and the `net` of its leaf, for long leaves that were read.
        self._sums: dict[Key, tuple[int, int]] = {}

    def __setstate__(self, state: Any) -> None:
        """Restore pickled attributes. Those of release 0.3.0 lack the cached sums, and can share leaves."""
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        if attributes:
            vars(self).update(attributes)
        for name, value in slots.items():
            setattr(self, name, value)
        self._store = copied(type(self), self._store)
        self._sums = {}

    def _net(self, element: Key) -> int:
        """Return the adds minus the removes of an element."""
        leaf = self._store.get(element, NO_DOTS)
        if len(leaf) <= _UNCACHED_DOTS_MAX:
            return net(leaf)
        if element not in self._sums:
            self._sums[element] = len(leaf), net(leaf)
        return self._sums[element][1]

    def _invalidate_caches(self) -> None:
        self._sums.clear()

    def _update_caches(self, found: Changes, seen: CausalContext) -> bool:
        for element in self._sums.keys() & found.keys():
            dot_count, total = self._sums.pop(element)
            leaf = self._store.get(element, NO_DOTS)
            if len(leaf) == dot_count + len(found[element]):  # each change is a new dot
                self._sums[element] = len(leaf), total + net(found[element])
        return False

    def _change(self, element: Key, plus: int, minus: int) -> Delta:
        round, epoch = self._open.get(element), self._root()._epoch
        leaf = self._store.get(element, NO_DOTS)
        if round is None or not round.can_continue(epoch, leaf):
            if len(self._open) > self._open_max:
                self._open = {
                    key: each
                    for key, each in self._open.items()
                    if each.can_continue(epoch, self._store.get(key, NO_DOTS))
                }
                self._open_max = 2 * len(self._open)
            round = self._open[element] = Round(self._mint_dots(), {element: {}}, epoch)
        before = leaf.get(round.dot, (0, 0))
        total = count(before[0] + plus, "total"), count(before[1] + minus, "total")
        cached = self._sums.pop(element, None)
        self._store.setdefault(element, {})[round.dot] = total
        round.fragment[element] = {round.dot: total}
        if cached:
            self._sums[element] = len(leaf), cached[1] + plus - minus
        return self._emit(round.fragment, round=round)


def _without_dots(leaf: Store, gone: list[Dot]) -> Store:
    left = dict(leaf)
    for dot in gone:
        del left[dot]
    return left
