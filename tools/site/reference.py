"""The generated pages of the Python API."""

import functools
import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Protocol

import aegis_replication

PACKAGE = aegis_replication.__name__
# The public modules. Of a package without `__all__`, the list has the parts that the manual uses.
SUBMODULES = (
    "sync",
    "errors",
    "events",
    "config",
    "testing",
    "raft",
    "log",
    "transport",
    "cluster",
    "shard",
    "partition",
    "hash",
    "transaction",
    "crdt",
    "vector_clock",
    "simulation",
    "state_machine.base",
    "state_machine.commands",
    "storage.base",
)
MODULES = (PACKAGE, *(f"{PACKAGE}.{name}" for name in SUBMODULES))


def generated_pages() -> dict[str, str]:
    """Return the text of each generated page, by its path in the site."""
    entries = "".join(f"{name.removeprefix(f'{PACKAGE}.')} <api/{name}>\n" for name in MODULES)
    return {
        "reference/api.md": f"# Python API\n\n```{{toctree}}\n:maxdepth: 1\n\n{entries}```\n",
        **{f"reference/api/{name}.rst": module_page(name) for name in MODULES},
    }


def module_page(name: str) -> str:
    """Return the autodoc directives for a module. Names that another page documents become links."""
    parts, links = [f"{name}\n{'=' * len(name)}", f".. automodule:: {name}"], []
    for attribute, value in _public(name):
        home = _homes()[value]
        if home != f"{name}.{attribute}":
            links.append(f":obj:`{attribute} <{home}>`")
        elif inspect.isclass(value):
            parts.append(_class_directive(attribute, value))
        else:
            parts.append(f".. autofunction:: {attribute}")
    if links:
        parts.append(f"Also exported: {', '.join(links)}.")
    return "\n\n".join(parts) + "\n"


def _class_directive(name: str, cls: type) -> str:
    """Return the directive for a class. It includes the members that the class inherits from private bases."""
    lines = [f".. {'autoexception' if issubclass(cls, BaseException) else 'autoclass'}:: {name}", ":members:"]
    omitted = [base.__name__ for base in cls.__mro__[1:] if base in _homes() or not base.__module__.startswith(PACKAGE)]
    if len(omitted) < len(cls.__mro__[1:]) and Protocol not in cls.__mro__:  # autodoc fails on protocols as bases
        lines.append(f":inherited-members: {', '.join(omitted)}")
    if bases := [f":class:`~{_homes()[base]}`" for base in cls.__mro__[1:] if base in _homes()]:
        lines += ["", f"Subclass of {', '.join(bases)}."]
    return "\n   ".join(lines)


def _public(name: str) -> Iterator[tuple[str, Any]]:
    """Yield the public classes and functions of a module. Without `__all__`, omit what a plain module only imports."""
    module = import_module(name)
    names = getattr(module, "__all__", None)
    origin = PACKAGE if names or hasattr(module, "__path__") else name
    for attribute in names or [each for each in vars(module) if not each.startswith("_")]:
        value = getattr(module, attribute)
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith(origin):
            yield attribute, value


@functools.cache
def _homes() -> dict[Any, str]:
    """Return the one path under which each class or function is documented."""
    homes: dict[Any, str] = {}
    for name in sorted(MODULES, key=lambda name: (name.endswith(".sync"), name == PACKAGE)):
        for attribute, value in _public(name):
            homes.setdefault(value, f"{name}.{attribute}")
    return homes
