"""Sets that iterate and pop in the same order in every process.

Python orders a set of text, bytes or dates by hashes that it draws anew at each start. Queries that page through such a
set would miss members, and a logged call would take another member on every replica. Builtin sets of numbers have the
same order everywhere. The results of logged calls depend on the order, so it must not change.
"""

from collections.abc import Callable, Iterable, Iterator, Set
from datetime import date, datetime
from heapq import heappop, heappush
from itertools import chain
from operator import is_
from typing import Any
from uuid import UUID

from aegis_replication._base.interruptions import raise_unless_repeated
from aegis_replication._classes.containers import Managed

_NUMBER_TYPES = frozenset((bool, int, float))
_TOTALLY_ORDERED_TYPES = _NUMBER_TYPES | {str, bytes, date, datetime, UUID}
_HEAP_TYPES = frozenset((int, str, bytes, date, UUID))  # any two values of one such type can be compared
_CACHED_MEMBERS_MIN = 64


class OrderedSet(set[Any], Managed):
    """A set whose members come in sorted order."""

    _next: list[Any] | None = None
    """Members as of an earlier call of `pop`, which takes the last one. Some of them may have been removed since."""

    _heap: list[Any] | None = None
    """The members, and some removed ones. With it, a loop around `next(iter(members))` doesn't sort in each round."""

    _was_peeked = False
    """Whether the last iteration stopped at the first member."""

    def __iter__(self) -> Iterator[Any]:
        size = len(self)
        for member in self._in_order():
            yield member
            if len(self) != size:
                raise RuntimeError("Set changed size during iteration")  # as any set does

    def _in_order(self) -> Iterator[Any]:
        """Yield the members. Only the first comes from the heap, so one that bypassed `add` isn't lost."""
        while self._heap and self._heap[0] not in self:
            heappop(self._heap)
        if self._heap:
            yield (first := self._heap[0])
            yield from (each for each in _sort_cached(self, [*set.__iter__(self)]) if each != first)
            return
        members = _sort_cached(self, [*set.__iter__(self)])
        if self._was_peeked and len(members) >= _CACHED_MEMBERS_MIN and _can_share_heap(members):
            self._heap = members.copy()
        self._was_peeked = True
        yield from members[:1]
        self._was_peeked = False
        yield from members[1:]

    def add(self, member: Any, /) -> None:
        """Add a member, as a set does."""
        if self._heap and member not in self:
            if _can_share_heap([self._heap[0], member]):
                heappush(self._heap, member)
            else:
                self._heap = None
        set.add(self, member)

    def update(self, *others: Iterable[Any]) -> None:
        """Add the members of `others`, as a set does."""
        if self._heap:
            for member in chain(*others):
                self.add(member)
        else:
            set.update(self, *others)

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        if not isinstance(other, set | frozenset):
            return NotImplemented
        self.update(other)
        return self

    def pop(self) -> Any:
        """Remove the first member and return it; members that were added since the last `pop` may wait for the next."""
        while self:
            if not self._next:
                self._next = _sort_deterministically(set.__iter__(self))
                self._next.reverse()
            member = self._next.pop()
            if member in self:
                self.remove(member)
                return member
        return super().pop()  # raises KeyError

    def isdisjoint(self, other: Iterable[Any], /) -> bool:
        """Return whether the set has no member of `other`."""
        return _is_disjoint(self, other)

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> Any:
        return OrderedSet, (list(self),)


class OrderedFrozenSet(frozenset[Any], Managed):
    """A frozenset whose members come in sorted order."""

    _sorted: list[Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        self._sorted = self._sorted or _sort_deterministically(frozenset.__iter__(self))
        return iter(self._sorted)

    def isdisjoint(self, other: Iterable[Any], /) -> bool:
        """Return whether the set has no member of `other`."""
        return _is_disjoint(self, other)

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self))}}})" if self else "frozenset()"

    def __reduce__(self) -> Any:
        return OrderedFrozenSet, (list(self),)


def as_ordered_set(members: Any) -> Any:
    """Return a set or frozenset with the same members that iterates in the same order in every process.

    A set of numbers does so already and is returned as it is, since logged commands may rely on that order.
    """
    first = next(iter(members), ())  # all are of one type
    if is_numeric(first) and first != ():
        return members
    return OrderedSet(members) if isinstance(members, set) else OrderedFrozenSet(members)


def is_numeric(member: Any) -> bool:
    """Return whether a member of a set is a number, or a tuple of numbers."""
    return _NUMBER_TYPES.issuperset(map(type, member if type(member) is tuple else (member,)))


def _can_share_heap(members: list[Any]) -> bool:
    """Return whether all members have the same one of `_HEAP_TYPES`, or are tuples of the same ones."""
    kinds = (tuple(map(type, each)) if type(each) is tuple else type(each) for each in members)
    first = next(kinds)
    return _HEAP_TYPES.issuperset(first if isinstance(first, tuple) else [first]) and all(
        each == first for each in kinds
    )


def _sort_cached(owner: Any, members: list[Any]) -> list[Any]:
    """Return the members of the set `owner` sorted. A large set keeps the result, since each query encodes it twice."""
    if len(members) < _CACHED_MEMBERS_MIN:
        return _sort_deterministically(members)
    last: tuple[list[Any], list[Any]] = getattr(owner, "_last_sort", ([], []))
    if len(last[0]) != len(members) or not all(map(is_, last[0], members)):
        last = owner._last_sort = members, _sort_deterministically(members)
    return last[1]


def _sort_deterministically(members: Iterable[Any]) -> list[Any]:
    """Return all of `members` in an order that doesn't depend on the one in which they come."""
    listed = list(members)
    types = set(map(type, listed))
    if not _TOTALLY_ORDERED_TYPES.issuperset(map(type, chain.from_iterable(listed)) if types == {tuple} else types):
        listed.sort(key=repr)  # a partial order, such as that of frozensets, depends on the order of its input
    try:
        return sorted(listed)
    except Exception as error:  # members of several types or without an order; a user's `__lt__` may raise anything
        raise_unless_repeated(error, sorted, listed)
        return sorted(listed, key=repr)


def _wrap_set_operator(kind: type, operator: Callable[..., Any]) -> Callable[..., Any]:
    """Return `operator` of a builtin set, changed so that its result is of the class `kind`."""

    def ordered(self: Any, *others: Any) -> Any:
        """Return the operator's result as a set that has one order."""
        result = operator(self, *others)
        if result is NotImplemented and isinstance(others[0], Set):  # such as the keys of a dict
            result = operator(self, set(others[0]))
        return result if result is NotImplemented else kind(result)

    return ordered


def _dropping_heap(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method of a builtin set that may insert members, changed so that it discards the heap."""

    def call(self: OrderedSet, *others: Any) -> Any:
        """Return the method's result."""
        try:
            return method(self, *others)
        finally:
            self._heap = None

    return call


def _is_disjoint(self: Any, other: Iterable[Any], /) -> bool:
    """Return whether a set has no member of `other`. The builtin method would sort an ordered `other`."""
    base: Any = set if isinstance(self, set) else frozenset
    return not base.intersection(self, other) if isinstance(other, set | frozenset) else base.isdisjoint(self, other)


for _name in ("__ixor__", "__iand__", "symmetric_difference_update", "intersection_update"):
    setattr(OrderedSet, _name, _dropping_heap(getattr(set, _name)))
for _kind, _base in ((OrderedSet, set), (OrderedFrozenSet, frozenset)):
    for _name in ("and", "or", "sub", "xor", "rand", "ror", "rsub", "rxor"):
        setattr(_kind, f"__{_name}__", _wrap_set_operator(_kind, getattr(_base, f"__{_name}__")))
    for _name in ("copy", "union", "intersection", "difference", "symmetric_difference"):
        setattr(_kind, _name, _wrap_set_operator(_kind, getattr(_base, _name)))
