"""The generated pages of the manual: commands, settings and the Python API."""

import functools
import inspect
import json
import re
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any, Protocol

import msgspec

import aegis_replication
from aegis_replication.cli.main import make_app
from aegis_replication.config import NodeConfig
from aegis_replication.config.settings import SECTIONS, settings, unit_of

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
        "reference/cli.md": commands_page(),
        "reference/settings.md": settings_page(),
        "reference/api.md": f"# Python API\n\n```{{toctree}}\n:maxdepth: 1\n\n{entries}```\n",
        **{f"reference/api/{name}.rst": module_page(name) for name in MODULES},
    }


def commands_page() -> str:
    """Return a section for each command, made from its help text."""
    parts = [
        "# Command reference",
        "The same texts as `aegis COMMAND --help`. [The command line](commands.md) covers output and exit codes.",
    ]
    for words, app in _commands(make_app(), ("aegis",)):
        parts += [f"{'##' if len(words) == 2 else '###'} {' '.join(words)}", _escaped(app.help)]
        if app.default_command is not None:
            arguments = [each for each in app.assemble_argument_collection(parse_docstring=True) if each.show]
            if arguments:
                parts.append(_table(["Argument", "Description"], map(_argument_row, arguments)))
        if examples := (app.help_epilogue or "").removeprefix("Examples:"):
            parts.append(f"```text\n{inspect.cleandoc(examples)}\n```")
    return "\n\n".join(parts) + "\n"


def settings_page() -> str:
    """Return a table for each section of the configuration file."""
    parts = [
        "# Settings reference",
        "Each setting is a key of [the configuration file](commands.md#the-configuration-file), and a variable "
        "`AEGIS_SECTION__KEY`.",
    ]
    for section, shape in SECTIONS.items():
        defaults = getattr(NodeConfig(), section)
        types = {field.name: field.type for field in msgspec.inspect.type_info(shape).fields}
        rows = [
            (
                f"`{name}`",
                f"`{json.dumps(getattr(defaults, name))}`",
                f"{_allowed(types[name].type)} {unit_of(meta)}",
                _escaped(meta.description),
            )
            for _, its_section, name, meta in settings()
            if its_section == section
        ]
        parts += [f"## {section}", _table(["Key", "Default", "Values", "Description"], rows)]
    return "\n\n".join(parts) + "\n"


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


def _commands(app: Any, words: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name in app:
        if not name.startswith("-"):
            yield (*words, name), app[name]
            yield from _commands(app[name], (*words, name))


def _argument_row(argument: Any) -> tuple[str, str]:
    names = [name for name in argument.names if name not in argument.negatives]
    notes = [_escaped(argument.parameter.help or "")]
    default = argument.field_info.default
    if argument.required:
        notes.append("Required.")
    if choices := argument.get_choices():
        notes.append(f"One of {_code(choices)}.")
    if isinstance(default, str | int | float) and default:
        notes.append(f"Default: `{default}`.")
    if argument.parameter.env_var:
        notes.append(f"Variable: {_code(argument.parameter.env_var)}.")
    return _code(names), " ".join(notes)


def _allowed(kind: Any) -> str:
    match kind:
        case msgspec.inspect.UnionType():
            return ", or ".join(map(_allowed, kind.types))
        case msgspec.inspect.LiteralType():
            return _code(kind.values)
        case msgspec.inspect.IntType(ge=int(least), le=int(most)):
            return f"{least:,} to {most:,}"
        case msgspec.inspect.IntType(ge=int(least)):
            return f"at least {least:,}"
    return ""


def _table(header: list[str], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(
        "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in line) + " |" for line in lines
    )


def _code(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def _escaped(text: str) -> str:
    """Return plain text as Markdown. Only code spans keep their meaning."""
    return re.sub(r"(`[^`]*`)|([*_<\[\\#])", lambda match: match[1] or f"\\{match[2]}", text)
