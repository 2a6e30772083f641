"""Dicts that find a key by its local time in the hour of a clock change.

Datetimes are stored in UTC. Python never finds a local time in a repeated or skipped hour equal to a time in another
zone, so a plain dict would miss the stored key.
"""

from collections.abc import Iterator, KeysView
from typing import Any

from aegis_replication._classes.containers import Managed, comparable_key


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

    def __repr__(self) -> str:
        return repr(dict.keys(self._mapping))
