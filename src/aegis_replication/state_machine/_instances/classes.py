"""The interface through which the key-value machine uses a user's class."""

from collections.abc import Collection, Generator, Iterator
from typing import Any, Protocol, TypeAlias

import msgspec

EncodedParts: TypeAlias = Iterator[tuple[str, bytes]]
"""An instance in bounded parts: the name of an attribute and a part of its encoded value."""


class Instance(msgspec.Struct):
    """The decoded state of one instance."""

    clock_ms: int  # of its last command
    values: dict[str, Any]  # by attribute; a machine without the class keeps the list of encoded parts instead


class InstanceClass(Protocol):
    """Runs and encodes the instances of one class. Data that the class can't read raises IncompatibleVersion."""

    kind: str
    """The name of the class."""

    @property
    def attribute_names(self) -> Collection[str]:
        """The names of the attributes that make up the state."""

    def create(self) -> Instance:
        """Return an instance in the initial state."""

    def run_command(self, instance: Instance, index: int, call: bytes) -> Any:
        """Apply an encoded command to `instance`, and return its result or a Failure."""

    def run_query(self, instance: Instance, index: int, call: bytes) -> Any:
        """Return the result of an encoded query on `instance`, or a Failure."""

    def encode_row(self, instance: Instance) -> bytes:
        """Return `instance` as the value of a row."""

    def decode_row(self, row: bytes) -> Instance:
        """Return the instance that `encode_row` wrote."""

    def encode_parts(self, instance: Instance, *, omit_initial: bool = False) -> EncodedParts:
        """Return `instance` as of this call, in parts that are built on demand."""

    def normalize_row(self, row: bytes) -> list[Any]:
        """Return the clock of a row's instance, followed by what `encode_parts` returns with `omit_initial`."""

    def decode_parts(self, parts: dict[str, list[bytes]]) -> Generator[None, None, dict[str, Any]]:
        """Return the values that `encode_parts` wrote, in steps."""
