"""Dicts and sets that find a key by its local time in the hour of a clock change.

Datetimes are stored in UTC. Python never finds a local time in a repeated or skipped hour equal to a time in another
zone, so a plain dict would miss the stored key.
"""

from collections.abc import Callable, Iterable, Iterator, KeysView, Set
from functools import partial
from typing import Any, Final

from aegis_replication._classes.containers import Managed, comparable_key
from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet


class LocalTimeDict(dict[Any, Any], Managed):
    """A dict that passes each key through `comparable_key`. It can precede another dict class among a class's bases."""

    __slots__ = ()

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(key) or super().__contains__(comparable_key(key))

    def __getitem__(self, key: Any) -> Any:
        return super().__getitem__(comparable_key(key))

    def __setitem__(self, key: Any, value: Any) -> None:
        super().__setitem__(comparable_key(key), value)

    def __delitem__(self, key: Any) -> None:
        super().__delitem__(comparable_key(key))

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, or `default`, as a dict does."""
        return super().get(comparable_key(key), default)

    def pop(self, key: Any, *default: Any) -> Any:
        """Remove a key and return its value, as a dict does."""
        return super().pop(comparable_key(key), *default)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of a key, set to `default` if it is missing, as a dict does."""
        return super().setdefault(comparable_key(key), default)

    def update(self, other: Any = (), /, **named: Any) -> None:
        """Set several keys, as a dict does."""
        # A dict of the pairs would merge both occurrences of a repeated hour.
        for key, value in [*(dict(other).items() if hasattr(other, "keys") else other), *named.items()]:
            self[key] = value

    def copy(self) -> LocalTimeDict:
        """Return a dict with the same items, which finds local times too."""
        return LocalTimeDict(self)

    def __or__(self, other: Any) -> Any:
        return LocalTimeDict(self).__ior__(other) if isinstance(other, dict) else NotImplemented

    def __ior__(self, other: Any) -> Any:
        self.update(other)
        return self

    def keys(self) -> Any:
        """Return the keys, as a dict does."""
        return _Keys(self)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return dict, (dict(self),)


class _Keys(KeysView[Any]):
    """The keys of a LocalTimeDict. Unlike the builtin view, it asks the dict whether it has a key."""

    __slots__ = ()
    _mapping: LocalTimeDict

    def __iter__(self) -> Iterator[Any]:
        return iter(self._mapping)

    def __reversed__(self) -> Iterator[Any]:
        return reversed(self._mapping)

    def __sub__(self, other: Iterable[Any]) -> set[Any]:
        removed = {each for key in other for each in (key, comparable_key(key))}
        return {key for key in self if key not in removed}

    def __repr__(self) -> str:
        return repr(dict.keys(self._mapping))


class LocalTimeSet(OrderedSet):
    """A set whose methods and operators take a local time for the member with the same instant."""

    def __contains__(self, member: Any) -> bool:
        return super().__contains__(member) or super().__contains__(comparable_key(member))

    def add(self, member: Any, /) -> None:
        """Add a member, as a set does."""
        super().add(_as_member(self, member))

    def discard(self, member: Any, /) -> None:
        """Remove a member if it is present, as a set does."""
        super().discard(_as_member(self, member))

    def remove(self, member: Any, /) -> None:
        """Remove a member, as a set does."""
        super().remove(_as_member(self, member))


class LocalTimeFrozenSet(OrderedFrozenSet):
    """A frozenset whose methods and operators take a local time for the member with the same instant."""

    def __contains__(self, member: Any) -> bool:
        return super().__contains__(member) or super().__contains__(comparable_key(member))


def _as_member(members: Any, given: Any) -> Any:
    """Return `given` in the form that the set `members` has, or else as it is."""
    if (key := comparable_key(given)) is given:
        return given
    has = partial((set if isinstance(members, set) else frozenset).__contains__, members)
    return key if has(key) and not has(given) else given


def _finding_local_times(kind: type, name: str) -> Callable[..., Any]:
    """Return a method of the base of `kind` that converts its operands, and gives a new set the class `kind`."""
    base, is_operator = kind.__bases__[0], name.startswith("__")
    method = getattr(base, name)

    def call(self: Any, *others: Any) -> Any:
        """Return the method's result."""
        if is_operator and not isinstance(others[0], Set):
            return NotImplemented
        result = method(self, *({_as_member(self, each) for each in other} for other in others))
        return kind(result) if type(result) is base else result

    return call


_READING: Final = (
    *(f"__{side}{name}__" for side in ("", "r") for name in ("and", "or", "sub", "xor")),
    *("__le__", "__lt__", "__ge__", "__gt__", "issubset", "issuperset", "isdisjoint"),
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
)
_CHANGING: Final = (
    *("__iand__", "__ior__", "__isub__", "__ixor__"),
    *("update", "intersection_update", "difference_update", "symmetric_difference_update"),
)
for _kind, _names in ((LocalTimeSet, _READING + _CHANGING), (LocalTimeFrozenSet, _READING)):
    for _name in _names:
        setattr(_kind, _name, _finding_local_times(_kind, _name))
