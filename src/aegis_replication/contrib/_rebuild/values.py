"""Decides whether a stored value survives a change of its column's type."""

import math
import re
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

from sqlalchemy import Boolean, Date, DateTime, Dialect, Enum, Float, Numeric, Time, Uuid
from sqlalchemy.types import TypeEngine

# A value of these types is found only if it is stored exactly as the type would write it.
_HAS_ONE_FORM: Final = Boolean, Date, DateTime, Time, Uuid
_LEADING_ZERO: Final = re.compile(r"\W*0\d")


def may_change_values(old: TypeEngine[Any], new: TypeEngine[Any]) -> bool:
    """Return False if the new type only differs in what SQLite ignores, such as a length, or has more decimals."""
    if isinstance(old, Numeric) and isinstance(new, Numeric):
        return isinstance(old, Float) or old.scale is None or new.scale is None or new.scale < old.scale
    return isinstance(new, Enum) or old._type_affinity is not new._type_affinity


def survival_test(kind: TypeEngine[Any], dialect: Dialect) -> Callable[[Any, Any], bool]:
    """Return a function that tells from a value before and after the copy whether `kind` reads it unchanged."""
    stored_as = kind.dialect_impl(dialect)
    read, write = stored_as.result_processor(dialect, None), stored_as.bind_processor(dialect)
    expected: Any = object
    with suppress(NotImplementedError):
        expected = object if read else (int, float) if kind.python_type is float else kind.python_type

    def survives(before: Any, after: Any) -> bool:
        """Return whether the value is the same."""
        try:
            value = read(after) if read else after
            if isinstance(kind, _HAS_ONE_FORM) and (write(value) if write else value) != after:
                return False
            is_rounded = isinstance(value, Decimal) and not math.isclose(value, after, rel_tol=1e-14)
            return isinstance(value, expected) and not is_rounded and _is_same(before, after)
        except MemoryError, OSError:
            raise
        except Exception:  # a program's own type may raise anything
            return False

    return survives


def _is_same(before: Any, after: Any) -> bool:
    """Return whether SQLite has converted a value without loss."""
    if isinstance(before, bytes) != isinstance(after, bytes):
        return bool(before.decode() == after if isinstance(before, bytes) else before == after.decode())
    if isinstance(before, str) == isinstance(after, str):
        return bool(before == after)
    if isinstance(before, str):
        return Decimal(before) == Decimal(str(after)) and not _LEADING_ZERO.match(before)
    return bool(type(before)(after) == before)
