"""The link between the entry of a context manager and its exit, which Python doesn't provide.

A `with` statement or an exit stack looks up the exit method just before it enters, and calls that same object at the
end. A `with` statement has the only reference to it, so the reference count also shows when the statement is over.
"""

import contextlib
import sys
import threading
import weakref
from collections.abc import Callable
from functools import partial
from opcode import opname
from types import FrameType
from typing import Any, Final, TypeVar, cast

Method = TypeVar("Method", bound=Callable[..., Any])

_WITH_INSTRUCTIONS: Final = {"BEFORE_WITH", "BEFORE_ASYNC_WITH", "LOAD_SPECIAL"}  # the last one from Python 3.14 on

_last_lookup: Final = threading.local()


def tracked(method: Method) -> Method:
    """Decorate an `__exit__` or `__aexit__` method, so that the entry can create a `Statement`."""
    return cast(Method, _TrackedExit(method))


class _TrackedExit:
    """A method that gives each `with` statement and exit stack an object of its own."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> Callable[..., Any]:
        frame = sys._getframe().f_back
        method: Callable[..., Any] = self._method.__get__(manager, kind)
        if frame is None:
            return method
        is_with = opname[frame.f_code.co_code[frame.f_lasti]] in _WITH_INSTRUCTIONS
        if is_with or frame.f_globals is vars(contextlib):
            method = partial(method)  # unlike a bound method, it lives until the call has returned
            _last_lookup.found = (kind, frame.f_code, id(frame)), weakref.ref(method), is_with
        return method


class Statement:
    """The `with` statement or exit stack that is entering `manager` in `frame`, if there is one."""

    __slots__ = ("_exit", "is_with")

    def __init__(self, manager: object, frame: FrameType) -> None:
        place, method, is_with = vars(_last_lookup).pop("found", (None, None, False))
        # Not a weak reference: the garbage collector clears those before it runs the `finally` clauses of a generator.
        self._exit: partial[Any] | None = method() if place == (type(manager), frame.f_code, id(frame)) else None
        self.is_with: bool = is_with and self._exit is not None

    def pass_to_exit(self, **arguments: object) -> None:
        """Add keyword arguments to the statement's call of the exit method."""
        if self._exit is not None:
            self._exit.keywords.update(arguments)

    def is_over(self) -> bool:
        """Return whether the `with` statement has ended. Always false for other ways to enter."""
        return self.is_with and sys.getrefcount(self._exit) == 2  # the attribute and the argument
