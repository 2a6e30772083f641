"""Detect that the function of `transact` has returned work that would run only after the commit."""

import asyncio
import concurrent.futures
import gc
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Iterator
from functools import lru_cache
from io import IOBase
from typing import Final

_COLLECTIONS: Final = (list, tuple, set, frozenset, dict, deque)
_LAZY_BUILTINS: Final = ("generator", "map", "filter", "callable_iterator", "iterator")
_FUTURES: Final = (asyncio.Future, concurrent.futures.Future)


def lazy_parts(result: object) -> list[object]:
    """Return the generators, lazy iterators and unfinished awaitables in `result`, including nested collections."""
    found: list[object] = []
    pending, seen = [result], set[int]()
    while pending:
        value = pending.pop()
        kind: type = type(value)
        if _is_container(kind):
            if id(value) not in seen:
                seen.add(id(value))
                pending += gc.get_referents(value)  # unlike iteration, this consumes nothing
        elif _is_lazy(kind) and not (isinstance(value, _FUTURES) and value.done()):
            found.append(value)
    return found


@lru_cache
def _is_container(kind: type) -> bool:
    """Return whether `kind` is a collection, or a built-in iterator that only passes values on, such as `zip`."""
    if issubclass(kind, Iterator):
        return kind.__module__ == "builtins" and kind.__name__ not in _LAZY_BUILTINS
    return issubclass(kind, _COLLECTIONS)


@lru_cache
def _is_lazy(kind: type) -> bool:
    """Return whether values of `kind` may run the program's code later. Files are iterators that don't."""
    return issubclass(kind, (Iterator, AsyncIterator, Awaitable, *_FUTURES)) and not issubclass(kind, IOBase)
