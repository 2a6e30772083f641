"""Read a JSON list of the items of `shown.py`, and print those that the package on PYTHONPATH has.

`check.py` runs this in a process of its own for each release.
"""

import inspect
import json
import re
import sys
from annotationlib import Format, get_annotations
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from shown import PACKAGE

MISSING = object()


def present(items: list[str]) -> list[str]:
    """Return those of `items` that the package has."""
    commands = _flags_by_command(import_module(f"{PACKAGE}.cli.main").make_app(), "aegis")
    commands["aegis"] = commands["Common options"] = set().union(*commands.values())
    settings = {key for key, *_ in import_module(f"{PACKAGE}.config.settings").settings()}
    source = "".join(path.read_text("utf-8") for path in Path(import_module(PACKAGE).__path__[0]).rglob("*.py"))
    variables = {*re.findall(r"\bAEGIS_[A-Z_]+", source), *(f"AEGIS_{s.replace('.', '__').upper()}" for s in settings)}
    words = {setting.split(".")[1] for setting in settings}
    for path in (item.removeprefix("name ") for item in items if item.startswith("name ")):
        if (found := _resolve(path)) is not MISSING:
            words.update(path.split("."), _parameters(found), _members(found) if inspect.isclass(found) else ())

    def is_present(item: str) -> bool:
        kind, _, what = item.partition(" ")
        owner, _, last = what.rpartition(" ")
        if kind == "name":
            return _resolve(what) is not MISSING
        if kind == "argument":
            return last in _parameters(_resolve(owner))
        if kind == "flag":
            return last in commands.get(owner, ())
        return what in {"word": words, "command": commands, "setting": settings, "variable": variables}[kind]

    return [item for item in items if is_present(item)]


@cache
def _resolve(path: str) -> Any:
    """Return the object at a path below the package, None for an attribute of instances, or MISSING."""
    found: Any = import_module(PACKAGE)
    for part in path.split(".") if path else ():
        if part.startswith("_") or found is None:
            return MISSING
        inner = getattr(found, part, MISSING)
        if inner is MISSING and inspect.ismodule(found):
            with suppress(ImportError):
                inner = import_module(f"{found.__name__}.{part}")
        if inner is MISSING and inspect.isclass(found) and part in _members(found):
            inner = None
        if (found := inner) is MISSING:
            break
    return found


@cache
def _members(cls: type) -> set[str]:
    """Return the attributes of a class, and those that its constructors use."""
    members = set(dir(cls))
    for base in cls.__mro__:
        members.update(get_annotations(base, format=Format.FORWARDREF))
        if base.__module__.startswith(PACKAGE) and inspect.isfunction(constructor := vars(base).get("__init__")):
            with suppress(OSError):  # a generated constructor has no source
                members.update(re.findall(r"\bself\.(\w+)", inspect.getsource(constructor)))
    return members


def _parameters(target: Any) -> set[str]:
    names = set[str]()
    for each in (target, target.__init__) if inspect.isclass(target) else (target,):
        with suppress(TypeError, ValueError):  # it isn't callable, or has no signature
            names.update(inspect.signature(each, annotation_format=Format.FORWARDREF).parameters)
    return names


def _flags_by_command(app: Any, command: str) -> dict[str, set[str]]:
    arguments = app.assemble_argument_collection() if app.default_command else ()
    found = {command: {name for argument in arguments for name in argument.names}}
    for word in app:
        if not word.startswith("-"):
            found |= _flags_by_command(app[word], f"{command} {word}")
    return found


if __name__ == "__main__":
    json.dump(present(json.load(sys.stdin)), sys.stdout)
