"""Argument checks that convert other libraries' numbers to Python's, and reject misplaced or invalid text."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from numbers import Complex, Number
from operator import index
from reprlib import repr as shortened

from aegis_replication.errors import AegisError, InvalidArgument


def as_whole_number(value: object) -> int | None:
    """Return `value` as an int if it is a whole number, also one of numpy. Return None otherwise, also for a bool."""
    if type(value) is int:
        return value
    if isinstance(value, bool):
        return None
    try:
        return index(value)  # type: ignore[arg-type]  # a TypeError tells that it isn't one
    except TypeError:
        return None


def as_real_number(value: object) -> float | None:
    """Return `value` as a float if it is a real number, also one of numpy. Return None otherwise, also for a bool."""
    if type(value) is float:
        return value
    if isinstance(value, bool) or not isinstance(value, Number):
        return None
    if isinstance(value, Complex) and value.imag != 0:  # numpy would drop the imaginary part
        return None
    try:
        return float(value)  # type: ignore[arg-type]  # a TypeError tells that it isn't one
    except TypeError, ValueError, OverflowError:
        return None


def as_builtin_value(value: object) -> object:
    """Return text, bytes and truth values of another library, such as numpy, as Python's own; anything else as it is.

    A member of an enum stays as it is, too: it would lose its name.
    """
    if type(value) in (str, bytes) or isinstance(value, Enum):
        return value
    if isinstance(value, str):
        return str.__str__(value)
    if type(value).__module__ == "numpy" and type(value).__name__ in ("bool", "bool_"):
        return bool(value)
    return bytes(value) if isinstance(value, bytes) else value


def several[Value](what: str, values: Iterable[Value], error: type[AegisError] = InvalidArgument) -> Iterable[Value]:
    """Return `values` if they can be iterated over; else raise `error`, also for text, which is one value."""
    if type(values) is list:
        return values
    if isinstance(values, str | bytes | bytearray | memoryview):
        raise error(f"{what} = {shortened(values)} is a single value, but a list is expected: wrap it in a list")
    if not isinstance(values, Iterable):
        raise error(f"{what} = {shortened(values)} is of type {type(values).__name__}: give a list")
    return values


@contextmanager
def encoding_text(what: str, error: type[AegisError] = InvalidArgument) -> Iterator[None]:
    """Raise `error` if the block fails to encode the argument `what`, as it does for half a surrogate pair."""
    try:
        yield
    except UnicodeEncodeError as failure:
        raise error(
            f"{what} {shortened(failure.object)} can't be encoded as {failure.encoding.upper()} ({failure.reason}): "
            f"remove {failure.object[failure.start]!a}"
        ) from None
