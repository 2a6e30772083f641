"""Modules that import their names at first use. A `.pyi` file beside each lists the names for type checkers."""

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any


def lazy_names(module: str, homes: Mapping[str, str]) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for `module`. A package also gets its submodules as attributes.

    `homes` maps each name to "path" or "path:other_name". The path is relative to the root package.
    """
    namespace = vars(sys.modules[module])

    def attribute(name: str) -> Any:
        if name in homes:
            path, _, original = homes[name].partition(":")
            value = namespace[name] = getattr(import_module(f"aegis_replication.{path}"), original or name)
            return value
        if "__path__" in namespace and name.isidentifier() and name[0] != "_" and find_spec(f"{module}.{name}"):
            return import_module(f"{module}.{name}")
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return attribute, lambda: sorted({*namespace, *homes})
