"""The declaration of commands, their shared options, and the parsing of numbers."""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from math import ceil
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

from cyclopts import App, CoercionError, Group, Parameter

from aegis_replication.cli.output import say

COMMON_OPTIONS_GROUP = Group("Common options", sort_key=90)
_UNIT_BYTES = {"": 1, "b": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9, "kib": 2**10, "mib": 2**20, "gib": 2**30}

PathOrDash = Annotated[Path, Parameter(allow_leading_hyphen=True)]
Flag = Annotated[bool, Parameter(negative=())]
Yes = Annotated[Flag, Parameter(help="Skip the confirmation prompt.")]
KeyPrefix = Annotated[str, Parameter(help="Include only keys with this prefix. Default: all keys.")]
NodeName = Annotated[str, Parameter(help="The name of the node, as shown by `aegis node list`.")]
StoppedDirectory = Annotated[Path, Parameter(help="The data directory of a stopped node.")]
# The options of the commands that start local nodes.
LocalTransport = Annotated[Literal["tcp", "grpc"], Parameter(help="The transport between nodes and clients.")]
LocalTls = Annotated[Flag, Parameter(help="Require TLS, with generated certificates.")]
LocalLoop = Annotated[
    Literal["auto", "uvloop", "asyncio"],
    Parameter(help="The event loop of the local nodes. auto uses uvloop if it is installed."),
]


@Parameter(name="*", group=COMMON_OPTIONS_GROUP)
@dataclass(frozen=True)
class Format:
    """The output options."""

    output: Annotated[
        Literal["table", "json", "jsonl"], Parameter(name=["--output", "-o"], env_var="AEGIS_OUTPUT", negative=())
    ] = "table"
    """The output format: a table, one JSON value, or one JSON object per line."""


# What a command takes when no such flag is given: environment and defaults decide.
FORMAT = Format()


def parse_size(text: str) -> int | None:
    """Return the bytes of a size such as "4096" or "64MiB"; None if `text` is not a size."""
    match = re.fullmatch(r"(\d{1,13}(?:\.\d+)?) *([a-z]*)", text.strip().lower())
    return ceil(float(match[1]) * _UNIT_BYTES[match[2]]) if match and match[2] in _UNIT_BYTES else None


def check_numbers(_app: Any, _commands: tuple[str, ...], arguments: Iterable[Any]) -> None:
    """Refuse 1.5 as a whole number, which cyclopts would round. Warn of null, which jq prints for a missing field."""
    for argument in arguments:
        nulls = [token.value for token in argument.tokens if token.value.lower() in ("null", "none")]
        if nulls and argument.hint in (int | None, float | None):
            say(f"aegis: warning: {argument.name} is {nulls[0]}, so its default applies: give a number, or omit it")
        if argument.hint is int or int in get_args(argument.hint):
            for token in argument.tokens:
                if re.search(r"\.|\d[eE]-", token.value) and not _is_whole_number(token.value):
                    raise CoercionError(f"{token.value} is not a whole number", argument=argument, token=token)


def _is_whole_number(text: str) -> bool:
    with suppress(InvalidOperation, ValueError, OverflowError):
        return Decimal(text) == round(float(text))
    return False


def make_command(name: str, *examples: str, help: str | None = None) -> App:
    """Return a command, or a group of commands, whose --help ends with `examples`.

    A command that is registered by its import path needs no `help`: the text of the registration replaces it.
    Only `aegis` itself has --version, or else `aegis kv del KEY --version 3` would do nothing and succeed.
    """
    return App(name=name, help=help, help_epilogue=_epilogue(examples), version_flags=())


def subcommand[Function: Callable[..., Any]](
    app: App, *examples: str, name: str | None = None
) -> Callable[[Function], Function]:
    """Return a decorator that adds a function to `app`, as a command whose --help ends with `examples`."""
    return app.command(name=name, help_epilogue=_epilogue(examples), version_flags=())


def _epilogue(examples: Iterable[str]) -> str:
    return "\n".join(["Examples:", "", *(f"  {line}" for line in examples)])
