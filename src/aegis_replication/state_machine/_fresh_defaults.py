"""Gives each run of a handler its own copy of a mutable default, whose changes no rollback or replica would follow."""

import inspect
from collections.abc import Callable, Iterable
from copy import deepcopy
from functools import wraps
from types import MappingProxyType
from typing import Any, Final

from aegis_replication._base.introspection import signature_of
from aegis_replication._values.annotations import field_types

_MARK: Final = "_aegis_copies_defaults"


def copy_defaults_for_each_run(cls: type, names: Iterable[str]) -> None:
    """Wrap those methods with these names that have a mutable default, also in the bases, which `super()` reaches."""
    for name in names:
        for base in cls.__mro__:
            method: Any = vars(base).get(name)
            if inspect.isroutine(method) and not hasattr(method, _MARK) and (defaults := _mutable_defaults(method)):
                setattr(base, name, _with_copies(method, defaults))


def _mutable_defaults(method: Callable[..., Any]) -> dict[str, tuple[int | None, Any]]:
    """Return the position after `self`, if any, and the value of each mutable default, by its parameter's name."""
    try:
        parameters = [*signature_of(method).parameters.values()][1:]
    except TypeError, ValueError:  # a native method may have no signature
        return {}
    return {
        each.name: (None if each.kind is each.KEYWORD_ONLY else position, each.default)
        for position, each in enumerate(parameters)
        if each.kind is not each.POSITIONAL_ONLY and _is_mutable(each.default)
    }


def _is_mutable(value: Any) -> bool:
    """Return whether a value, or a part of it, can change. Any other isn't copied, since it may serve as a marker."""
    try:
        _ = {value}
    except TypeError:
        return True
    if isinstance(value, tuple | frozenset):
        return any(map(_is_mutable, value))
    cls: Any = type(value)
    if not (names := field_types(cls)):
        return False
    return cls.__hash__ is object.__hash__ or any(_is_mutable(getattr(value, name, None)) for name in names)


def _copy_of(default: Any) -> Any:
    """Return a deep copy. `deepcopy` refuses the read-only view of a dict, which linters advise as a default."""
    if type(default) is MappingProxyType:
        return MappingProxyType({key: _copy_of(value) for key, value in default.items()})
    return deepcopy(default)


def _with_copies(method: Any, defaults: dict[str, tuple[int | None, Any]]) -> Callable[..., Any]:
    """Return a method that passes a copy of each of these defaults, unless its caller gives that argument."""

    @wraps(method)
    def call(engine: object, /, *args: Any, **kwargs: Any) -> Any:
        """Call the method with the copies."""
        for name, (position, default) in defaults.items():
            if name not in kwargs and (position is None or position >= len(args)):
                kwargs[name] = _copy_of(default)
        return method.__get__(engine, type(engine))(*args, **kwargs)

    setattr(call, _MARK, True)
    return call
