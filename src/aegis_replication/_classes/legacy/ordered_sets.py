"""Sets of text that iterate and pop in the same order in every process.

Python orders a set of text, bytes or dates by hashes that it draws anew at each start. A command that takes "any"
member of such a set would take another one on every replica. Builtin sets of numbers have the same order everywhere.
"""

from collections.abc import Callable, Iterator, KeysView, Set
from operator import and_, or_, sub, xor
from typing import Any

from aegis_replication._classes.containers import Managed

_NUMBER_TYPES = frozenset((bool, int, float))


class OrderedSet(set[Any], Managed):
    """A set whose members come in sorted order."""

    _next: list[Any] | None = None
    """Members as of an earlier call of `pop`, which takes the last one. Some of them may have been removed since."""

    def __iter__(self) -> Iterator[Any]:
        size = len(self)
        for member in _sort_deterministically(set.__iter__(self)):
            yield member
            if len(self) != size:
                raise RuntimeError("Set changed size during iteration")  # as any set does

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

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> Any:
        return OrderedSet, (list(self),)


class OrderedFrozenSet(frozenset[Any], Managed):
    """A frozenset whose members come in sorted order."""

    def __iter__(self) -> Iterator[Any]:
        return iter(_sort_deterministically(frozenset.__iter__(self)))

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self))}}})" if self else "frozenset()"

    def __reduce__(self) -> Any:
        return OrderedFrozenSet, (list(self),)


class OrderedKeys(KeysView[Any]):
    """The keys of a dict, in its own order. `&`, `|`, `-` and `^` return a set with the same order in every process."""

    __slots__ = ()
    _mapping: dict[Any, Any]

    def __iter__(self) -> Iterator[Any]:
        return dict.__iter__(self._mapping)

    def __reversed__(self) -> Iterator[Any]:
        return dict.__reversed__(self._mapping)

    def __repr__(self) -> str:
        return repr(dict.keys(self._mapping))


def as_ordered_set(members: Any) -> Any:
    """Return a set or frozenset with the same members that iterates in the same order in every process.

    A set of numbers does so already and is returned as it is, since logged commands may rely on that order.
    """
    first = next(iter(members), ())  # all are of one type
    parts = first if type(first) is tuple else (first,)
    if parts and all(type(part) in _NUMBER_TYPES for part in parts):
        return members
    return OrderedSet(members) if isinstance(members, set) else OrderedFrozenSet(members)


def _sort_deterministically(members: Iterator[Any]) -> list[Any]:
    """Return all of `members` in an order that doesn't depend on the one in which they come."""
    listed = list(members)
    try:
        listed.sort()
    except TypeError:  # of several types, as a command may make it by `|`
        listed.sort(key=repr)
    return listed


def _wrap_set_operator(kind: type, operator: Callable[..., Any]) -> Callable[..., Any]:
    """Return `operator` of a builtin set, changed so that its result is of the class `kind`."""

    def ordered(self: Any, *others: Any) -> Any:
        """Return the operator's result as a set that has one order."""
        result = operator(self, *others)
        if result is NotImplemented and isinstance(others[0], Set):  # such as the keys of a dict
            result = operator(self, set(others[0]))
        return result if result is NotImplemented else kind(result)

    return ordered


for _kind, _base in ((OrderedSet, set), (OrderedFrozenSet, frozenset)):
    for _name in ("and", "or", "sub", "xor", "rand", "ror", "rsub", "rxor"):
        setattr(_kind, f"__{_name}__", _wrap_set_operator(_kind, getattr(_base, f"__{_name}__")))
    for _name in ("copy", "union", "intersection", "difference", "symmetric_difference"):
        setattr(_kind, _name, _wrap_set_operator(_kind, getattr(_base, _name)))


def _wrap_keys_operator(operator: Callable[[Any, Any], Any], *, is_reflected: bool) -> Callable[[Any, Any], Any]:
    """Return `operator` of the keys of a builtin dict, changed so that its result has the same order everywhere."""

    def operate(keys: OrderedKeys, other: Any) -> Any:
        """Apply the operator to the dict's keys, and return a set that has one order."""
        own = dict.keys(keys._mapping)
        other = dict.keys(other._mapping) if isinstance(other, OrderedKeys) else other
        return as_ordered_set(operator(other, own) if is_reflected else operator(own, other))

    return operate


for _name, _operator in (("and", and_), ("or", or_), ("sub", sub), ("xor", xor)):
    setattr(OrderedKeys, f"__{_name}__", _wrap_keys_operator(_operator, is_reflected=False))
    setattr(OrderedKeys, f"__r{_name}__", _wrap_keys_operator(_operator, is_reflected=True))
