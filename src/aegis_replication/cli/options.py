"""Shared command options, and the validation of integer arguments."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from pathlib import Path
from typing import Annotated, Any, Literal, get_args

from cyclopts import CoercionError, Group, Parameter

COMMON_OPTIONS_GROUP = Group("Common options", sort_key=90)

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


def refuse_fractions(_app: Any, _commands: tuple[str, ...], arguments: Iterable[Any]) -> None:
    """Refuse 1.5 where an option or argument is a whole number: cyclopts would round it. Called for every command."""
    for argument in arguments:
        if argument.hint is int or int in get_args(argument.hint):
            for token in argument.tokens:
                if "." in token.value and not _is_whole_number(token.value):
                    raise CoercionError(f"{token.value} is not a whole number", argument=argument, token=token)


def _is_whole_number(text: str) -> bool:
    with suppress(InvalidOperation, ValueError, OverflowError):
        return Decimal(text) == round(float(text))
    return False


def examples(*lines: str) -> str:
    """Return the examples at the end of a command's --help."""
    return "\n".join(["Examples:", "", *(f"  {line}" for line in lines)])
