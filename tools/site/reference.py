"""The generated pages of the Python API."""

import functools
import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import Any, Protocol

from groups import GROUPS, RETURNED

import aegis_replication

PACKAGE = aegis_replication.__name__
# The public modules. Of a package without `__all__`, the list has the parts that the manual uses.
SUBMODULES = (
    "sync",
    "errors",
    "events",
    "config",
    "testing",
    "contrib",
    "storage_engine",
    "sqlite",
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
    return {
        "reference/api.md": front_page(),
        **{f"reference/api/{name}.rst": module_page(name) for name in MODULES},
        **{f"reference/api/{homes()[cls]}.rst": class_page(cls) for cls in main_classes()},
    }


def front_page() -> str:
    """Return the page that lists the main classes and the modules."""
    classes = "".join(f"api/{homes()[cls]}\n" for cls in main_classes())
    modules = "".join(f"{name.removeprefix(f'{PACKAGE}.')} <api/{name}>\n" for name in MODULES)
    return (
        f"# Python API\n\n{aegis_replication.__doc__.splitlines()[0]}\n\n"
        f"{{func}}`~{PACKAGE}.connect` returns a `Client` of a cluster, and {{func}}`~{PACKAGE}.open` returns a "
        f"`Database`, which embeds a node. Both are async; {{mod}}`{PACKAGE}.sync` has their blocking forms.\n\n"
        f"## Main classes\n\n```{{toctree}}\n:maxdepth: 1\n\n{classes}```\n\n"
        f"## Modules\n\n```{{toctree}}\n:maxdepth: 1\n\n{modules}```\n"
    )


def module_page(name: str) -> str:
    """Return the autodoc directives for a module. Names that another page documents become links."""
    parts, main, others = [], [], []
    for attribute, value in public_values(name):
        home = homes()[value]
        if value in main_classes() or home != f"{name}.{attribute}":
            (main if value in main_classes() else others).append(f":obj:`{attribute} <{home}>`")
        elif inspect.isclass(value):
            parts.append(_class_directive(attribute, value))
        else:
            parts.append(f".. autofunction:: {attribute}")
    if main:
        parts.insert(0, f"Main classes: {', '.join(main)}.")
    if others:
        parts.append(f"Also exported: {', '.join(others)}.")
    return "\n\n".join([_heading(name, "="), f".. automodule:: {name}", *parts]) + "\n"


def class_page(cls: type) -> str:
    """Return the autodoc directives for a main class, with a section for each group of its members."""
    module, _, name = homes()[cls].rpartition(".")
    title = f"sync.{name}" if module.endswith(".sync") else name
    parts = [_heading(title, "="), f".. currentmodule:: {module}", f".. autoclass:: {name}"]
    parts += [f"Subclass of :class:`~{homes()[base]}`." for base in _documented_bases(cls)]
    for heading, members in main_classes()[cls].items():
        parts.append(_heading(heading, "-"))
        for member in members.split():
            kind = "property" if isinstance(getattr(cls, member), property) else "method"
            parts.append(f".. auto{kind}:: {name}.{member}")
    return "\n\n".join(parts) + "\n"


@functools.cache
def main_classes() -> dict[type, dict[str, str]]:
    """Return the groups of each class that has a page of its own: the async classes, then their blocking forms."""
    classes = {home.removeprefix(f"{PACKAGE}."): value for value, home in homes().items()}
    blocking = {f"sync.{path.rpartition('.')[2]}": groups for path, groups in GROUPS.items()}
    return {classes[path]: groups for path, groups in (GROUPS | blocking).items() if path in GROUPS or path in classes}


def ungrouped_members(cls: type) -> set[str]:
    """Return the public members of a main class that neither its page nor that of a base class would show."""
    grouped = " ".join(main_classes()[cls].values()).split()
    inherited = [name for base in _documented_bases(cls) for name in dir(base)]
    public = {name: getattr(cls, name) for name in dir(cls) if not name.startswith("_")}
    shown = {name for name, member in public.items() if not (is_internal(member) or inspect.ismemberdescriptor(member))}
    return shown - {*grouped, *inherited, "timeout"}  # `connect` documents it, and a blocking client has no such member


def is_internal(member: Any) -> bool:
    """Return whether `member` is the method by which the blocking API wraps an async object."""
    return getattr(member, "__qualname__", "") in ("Twin.around", "GeneratedTwin.around")


def has_internal_constructor(cls: type) -> bool:
    """Return whether programs get the objects of `cls` from the package, or only implement it."""
    is_returned = cls.__name__ in RETURNED.split() and not cls.__module__.startswith(f"{PACKAGE}.simulation")
    return is_returned or Protocol in cls.__bases__


@functools.cache
def error_links() -> dict[str, str]:
    """Return the URL of each error's entry, relative to the pages of the API, by the error's name."""
    errors = [home for value, home in homes().items() if inspect.isclass(value) and issubclass(value, BaseException)]
    return {home.rpartition(".")[2]: f"{home.rpartition('.')[0]}.html#{home}" for home in errors}


def _heading(text: str, underline: str) -> str:
    return f"{text}\n{underline * len(text)}"


def _documented_bases(cls: type) -> list[type]:
    return [base for base in cls.__mro__[1:] if base in homes()]


def _class_directive(name: str, cls: type) -> str:
    """Return the directive for a class. It includes the members that the class inherits from private bases."""
    lines = [f".. {'autoexception' if issubclass(cls, BaseException) else 'autoclass'}:: {name}", ":members:"]
    omitted = [base.__name__ for base in cls.__mro__[1:] if base in homes() or not base.__module__.startswith(PACKAGE)]
    if len(omitted) < len(cls.__mro__[1:]) and Protocol not in cls.__mro__:  # autodoc fails on protocols as bases
        lines.append(f":inherited-members: {', '.join(omitted)}")
    if bases := [f":class:`~{homes()[base]}`" for base in _documented_bases(cls)]:
        lines += ["", f"Subclass of {', '.join(bases)}."]
    return "\n   ".join(lines)


def public_values(name: str) -> Iterator[tuple[str, Any]]:
    """Yield the public classes and functions of a module. Without `__all__`, omit what a plain module only imports."""
    module = import_module(name)
    names = getattr(module, "__all__", None)
    origin = PACKAGE if names or hasattr(module, "__path__") else name
    for attribute in names or [each for each in vars(module) if not each.startswith("_")]:
        value = getattr(module, attribute)
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith(origin):
            yield attribute, value


@functools.cache
def homes() -> dict[Any, str]:
    """Return the one path under which each class or function is documented."""
    found: dict[Any, str] = {}
    for name in sorted(MODULES, key=lambda name: (name.endswith(".sync"), name == PACKAGE)):
        for attribute, value in public_values(name):
            found.setdefault(value, f"{name}.{attribute}")
    return found
