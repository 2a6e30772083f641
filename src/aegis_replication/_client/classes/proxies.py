"""Call the methods of a replicated class or of an engine by name, as if it were a local object."""

from collections.abc import Awaitable, Callable
from functools import lru_cache
from inspect import getattr_static
from typing import Any

from aegis_replication._classes.api import COMMAND_KIND, Method, StateMachine, method_of
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine._methods import marked_methods
from aegis_replication.state_machine._requests import refuse_request_class

Ask = Callable[..., Awaitable[Any]]


def marked_method(function: Any, *, kind: str) -> Method:
    """Return the metadata of the method `function`, such as `Inventory.reserve`.

    Raises InvalidArgument unless it is marked as `kind`, "command" or "query".
    """
    function = getattr(function, "__func__", function)
    if not callable(function):
        raise InvalidArgument(f"{function!r} is not a method: give one such as Inventory.reserve")
    try:
        method = method_of(function)
    except InvalidArgument:
        refuse_request_class(function)
        raise
    if method.kind != kind:
        other = "call" if method.kind == COMMAND_KIND else "query"
        raise InvalidArgument(f"{function.__qualname__} is a @{method.kind}: use {other}()")
    return method


def class_name_of(cls: Any) -> str:
    """Return the name under which nodes know `cls`. Raises InvalidArgument unless it is a StateMachine class."""
    if not (isinstance(cls, type) and issubclass(cls, StateMachine)):
        raise InvalidArgument(f"{cls!r} is not a StateMachine: give the class that the nodes run")
    return cls.__name__


def class_of(method: Any) -> type:
    """Return the class of a marked method. Raises InvalidArgument if inheritance makes that ambiguous."""
    function, owners, pending = getattr(method, "__func__", method), set(), [StateMachine]
    while pending:
        cls = pending.pop()
        pending += cls.__subclasses__()
        if getattr(cls, function.__name__, None) is function:
            owners.add(cls)
    if len(owners) != 1:
        raise InvalidArgument(
            f"{function.__qualname__} belongs to {len(owners)} classes: call db.machine(Class).{function.__name__}(...)"
        )
    return owners.pop()


class MachineProxy[M: StateMachine]:
    """A proxy with a method for each command and query of a replicated class. See `Client.machine`.

    Each method takes the arguments of the original and `timeout=`. Queries also take the options of `Client.get`.
    Unless the class has its own `call`, `call(Class.method, *args)` runs a method that is given as a value.
    """

    _class: Any
    _call: Ask
    _query: Ask

    def __init__(self, cls: Any, call: Ask, query: Ask) -> None:
        class_name_of(cls)
        vars(self).update(_class=cls, _call=call, _query=query)

    def __setattr__(self, name: str, value: object) -> None:
        raise AttributeError(f"{name!r} can't be set through a proxy: call a command of {self._class.__qualname__}")

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        function = getattr(self._class, name, None)
        if function is None and name == "call":
            return self._run
        if not callable(function) or name.startswith("_"):
            raise AttributeError(f"{self._class.__qualname__} has no command or query {name!r}")
        method = method_of(function)
        ask = self._call if method.kind == COMMAND_KIND else self._query

        async def asked(*args: Any, **kwargs: Any) -> Any:
            """Replaced below by the docstring of the user's method."""
            return await ask(function, *args, **kwargs)

        asked.__name__, asked.__doc__ = name, function.__doc__
        vars(self)[name] = asked  # so that the next call doesn't come here
        return asked

    def __dir__(self) -> list[str]:
        return [name for name in dir(self._class) if hasattr(getattr_static(self._class, name), "__aegis_kind__")]

    async def _run(self, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run a @command or @query. Raises InvalidArgument if `method` belongs to another class."""
        name = getattr(method, "__name__", "")
        if not any(vars(owner).get(name) is method for owner in self._class.__mro__) or not name:
            raise InvalidArgument(
                f"{method!r} is not a method of {self._class.__qualname__}: give a method of that class"
            )
        return await self.__getattr__(name)(*args, **kwargs)


class InstanceProxy[M: StateMachine](MachineProxy[M]):
    """A proxy with a method for each command and query of one instance. See `Client.instance`."""


class EngineProxy:
    """A proxy with a method for each marked method of an SQLiteEngine. See `Client.machine`."""

    def __init__(self, cls: type, call: Ask, query: Ask) -> None:
        self._class, self._call, self._query = cls, call, query

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        if name.startswith("_") or (requests := _methods_of(self._class).get(name)) is None:
            raise AttributeError(f"{self._class.__qualname__} has no method {name!r} with @command or @query")
        ask = self._call if requests.is_command else self._query

        async def asked(*args: Any, **kwargs: Any) -> Any:
            """Replaced below by the docstring of the user's method."""
            options = {each: kwargs.pop(each) for each in requests.options & kwargs.keys()} if kwargs else kwargs
            return await ask(requests(*args, **kwargs), **options)

        asked.__name__, asked.__doc__ = name, getattr(self._class, name).__doc__
        vars(self)[name] = asked  # so that the next call doesn't come here
        return asked

    def __dir__(self) -> list[str]:
        return [*_methods_of(self._class)]


_methods_of = lru_cache(maxsize=256)(marked_methods)  # a program may make a proxy for each call
