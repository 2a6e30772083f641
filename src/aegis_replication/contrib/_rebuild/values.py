"""Decides whether a stored value survives a change of its column's type."""

import math
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

from sqlalchemy import Boolean, Date, DateTime, Dialect, Enum, Float, Numeric, Time, Uuid
from sqlalchemy.types import TypeEngine

# A value of these types is found only if it is stored exactly as the type would write it.
_HAS_ONE_FORM: Final = Boolean, Date, DateTime, Time, Uuid


def may_change_values(old: TypeEngine[Any], new: TypeEngine[Any]) -> bool:
    """Return False if the new type only differs in what SQLite ignores, such as a length, or has more decimals."""
    if isinstance(old, Numeric) and isinstance(new, Numeric):
        return isinstance(old, Float) or old.scale is None or new.scale is None or new.scale < old.scale
    return isinstance(new, Enum) or old._type_affinity is not new._type_affinity


def survival_test(kind: TypeEngine[Any], dialect: Dialect) -> Callable[[Any, Any, str | None], bool]:
    """Return a function that tells whether `kind` reads a value unchanged.

    It takes the value before and after the copy, and for a number, the text that SQLite makes of it.
    """
    stored_as = kind.dialect_impl(dialect)
    read, write = stored_as.result_processor(dialect, None), stored_as.bind_processor(dialect)
    expected: Any = object
    with suppress(NotImplementedError):
        expected = object if read else (int, float) if kind.python_type is float else kind.python_type

    def survives(before: Any, after: Any, as_text: str | None) -> bool:
        """Return whether the value is the same."""
        try:
            value = read(after) if read else after
            if isinstance(kind, _HAS_ONE_FORM) and (write(value) if write else value) != after:
                return False
            is_rounded = isinstance(value, Decimal) and not math.isclose(value, after, rel_tol=1e-14)
            if is_rounded or not isinstance(value, expected):
                return False
            if isinstance(before, str) and isinstance(after, int | float):
                # A text such as '+4915112345' or '1.10' means more than its number, so that must give the text back.
                return before in (as_text, str(after).removesuffix(".0"), str(value))
            return _is_same(before, after)
        except MemoryError, OSError:
            raise
        except Exception:  # a program's own type may raise anything
            return False

    return survives


def _is_same(before: Any, after: Any) -> bool:
    """Return whether SQLite has converted a value without loss, other than from a text to a number."""
    if isinstance(before, bytes) != isinstance(after, bytes):
        return bool(before.decode() == after if isinstance(before, bytes) else before == after.decode())
    if isinstance(before, str) == isinstance(after, str):
        return bool(before == after)
    return bool(type(before)(after) == before)
