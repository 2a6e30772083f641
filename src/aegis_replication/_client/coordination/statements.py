"""The link between the entry of a context manager and its exit, which Python doesn't provide.

The task or thread can't be that link: an exit stack, a generator or a fixture may be entered in one and left in
another, which holds a slot of the same semaphore. But a `with` statement looks up both methods before it enters, as the
language reference specifies, and at the end calls the object that it has found. Exit stacks do the same. So each lookup
of the exit method returns a new object, and the entry that follows in the same task or thread adopts it.

An explicit call of the entry method usually follows no such lookup. Its block has only its task or thread.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from aegis_replication._base.short_paths import running_loop

_latest: Final = threading.local()  # the lookups that no entry has adopted yet


def paired_entry[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate an `__enter__` or `__aenter__` method that creates a `Statement`."""
    return cast(Method, _EntryDescriptor(method))


def paired_exit[Method: Callable[..., Any]](method: Method) -> Method:
    """Decorate the `__exit__` or `__aexit__` method that belongs to a `paired_entry`."""
    return cast(Method, _ExitDescriptor(method))


class Statement:
    """The `with` statement or exit stack that is entering `manager`. After an explicit call, it is never pending."""

    __slots__ = ("_exit",)

    def __init__(self, manager: object) -> None:
        self._exit: Callable[[], _Exit | None] = lambda: None
        found = vars(_latest).pop("exit", self._exit)()
        # Before Python 3.15, exit stacks look up both methods on the class. `stack.push(other)` looks up only the exit
        # there, and an explicit `manager.__enter__()` after it must not adopt that.
        target = type(manager) if getattr(_latest, "is_entry_from_class", False) else manager
        if found is not None and found.target is target and found.owner is _owner():
            self._exit = weakref.ref(found)

    @property
    def is_pending(self) -> bool:
        """Whether the statement still has the exit method, to call it later or because the call is running."""
        return self._exit() is not None

    def pass_to_exit(self, **arguments: object) -> None:
        """Add keyword arguments to the statement's call of the exit method."""
        if (found := self._exit()) is not None:
            found.keywords.update(arguments)


class _Exit(partial[Any]):
    """The result of one lookup of an exit method. Unlike a bound method, it lives until its call has returned."""

    target: object  # the context manager, or its class
    owner: object


class _EntryDescriptor:
    """An entry method that records whether it was looked up on the class."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> Any:
        _latest.is_entry_from_class = manager is None
        return self._method.__get__(manager, kind)


class _ExitDescriptor:
    """An exit method of which each lookup returns a new `_Exit`."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: type | None = None) -> _Exit:
        found = _Exit(self._method) if manager is None else _Exit(self._method, manager)
        found.target = kind if manager is None else manager
        found.owner = _owner()
        _latest.exit = weakref.ref(found)
        return found


def _owner() -> object:
    """Return the current task, or else the current thread, which is a greenlet under gevent."""
    loop = running_loop()
    return (loop and asyncio.current_task(loop)) or threading.current_thread()
