"""Gives a handler that is called through `super()` a savepoint, as it has when it is called through `self`."""

import inspect
import sqlite3
from collections.abc import Callable, Iterable
from functools import wraps
from threading import get_ident
from typing import Any, Final
from weakref import WeakSet

from aegis_replication.sqlite._connection import finish_early, running
from aegis_replication.sqlite._recording import RecordingConnection

_wrappers: Final[WeakSet[Callable[..., Any]]] = WeakSet()


def wrap_overridden(cls: type, names: Iterable[str]) -> None:
    """Wrap the methods with these names that `cls` overrides. `super()` looks only in the classes that define them."""
    for name in names:
        for base in [each for each in cls.__mro__ if name in vars(each)][1:]:
            if inspect.isfunction(method := vars(base)[name]) and method not in _wrappers:
                setattr(base, name, _in_savepoint(method, name))


def _in_savepoint(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a method that is undone if it raises, but only where an override calls it within a recording.

    Its class may also serve as an engine itself, or outside any node. A logged command keeps the outcome that it had.
    """

    @wraps(method)
    def call(self: object, /, *args: Any, **kwargs: Any) -> Any:
        """Call `method`."""
        db = running.get(get_ident())
        if isinstance(db, RecordingConnection) and db.is_recording and getattr(type(self), name, call) is not call:
            with db:
                return finished(method(self, *args, **kwargs))
        return method(self, *args, **kwargs)

    _wrappers.add(call)
    return call


def finished(result: Any) -> Any:
    """Return a result whose statements have ended. SQLite releases no savepoint while a `returning` has rows left."""
    if isinstance(result, sqlite3.Cursor):
        if not hasattr(result, "unread"):
            finish_early(result)
        return result
    return iter([*result]) if hasattr(result, "__next__") else result
