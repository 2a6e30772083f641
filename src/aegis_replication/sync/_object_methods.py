"""The methods that a handle has from its CRDT type. This module's stub declares them for type checkers.

Written by `make sync` (tools/make_sync.py) from the async twins: change those.
"""

from typing import Any, Generic, TypeVar

Kind = TypeVar("Kind")
K_co = TypeVar("K_co", covariant=True)


class ObjectMethods(Generic[K_co]):
    """Resolves the methods of the object's type through the subclass's `_method`."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return self._method(name)
