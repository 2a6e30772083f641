"""Call the function of `transact`, and refuse a result whose code would run after the commit."""

import asyncio
import concurrent.futures
import gc
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import lru_cache
from inspect import isawaitable, iscoroutine
from io import IOBase
from reprlib import repr as shortened
from typing import Any, Final, Protocol

from aegis_replication._core.transactions.atomic_commit import TransactionState
from aegis_replication.errors import InvalidArgument

_COLLECTIONS: Final = (list, tuple, set, frozenset, dict, deque)
_LAZY_BUILTINS: Final = ("generator", "map", "filter", "callable_iterator", "iterator")
_FUTURES: Final = (asyncio.Future, concurrent.futures.Future)


class HasState(Protocol):
    """A transaction of the async or the blocking API."""

    @property
    def state(self) -> TransactionState:
        """The state of the transaction."""


async def awaitable_result[Result](work: Callable[[Any], Awaitable[Result]], tx: HasState) -> Result:
    """Await `work(tx)` for the async `transact`. Raises InvalidArgument if that is impossible or the result is lazy."""
    result: object = work(tx)
    if not isawaitable(result):
        _refuse_lazy_result(work, result, tx)
        raise InvalidArgument(
            f"transact: {name_of(work)} returned {shortened(result)}, which can't be awaited; nothing was written: "
            "write the function with async def, and await each call of the transaction"
        )
    value: Result = await result
    _refuse_lazy_result(work, value, tx)
    return value


def blocking_result[Result](work: Callable[[Any], Result], tx: HasState) -> Result:
    """Return `work(tx)` for the blocking `transact`. Raises InvalidArgument if the result is lazy."""
    result = work(tx)
    if iscoroutine(result):
        result.close()  # it has not begun, and never will
        raise InvalidArgument(
            f"transact: {name_of(work)} is an async function, but this client is synchronous; nothing was written: "
            "write it with def, and call the transaction without await"
        )
    _refuse_lazy_result(work, result, tx)
    return result


def _refuse_lazy_result(work: Callable[..., Any], result: object, tx: HasState) -> None:
    """Raise InvalidArgument if `result` holds unfinished work, unless `work` has ended the transaction itself.

    Such work, for example a generator or a coroutine, would run only after the transaction has committed.
    """
    parts = lazy_parts(result)
    if not parts or tx.state is not TransactionState.PREPARING:
        return
    for part in parts:
        if iscoroutine(part):
            part.close()
    raise InvalidArgument(
        f"transact: {name_of(work)} returned a lazy result ({type(parts[0]).__name__}), whose code would run after "
        "the commit; nothing was written: finish all calls inside the function, and return plain values such as a list"
    )


def name_of(work: Callable[..., Any]) -> str:
    """Return a function's name, or the shortened repr of any other callable, for errors."""
    return str(getattr(work, "__name__", shortened(work)))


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
