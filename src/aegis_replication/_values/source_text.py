"""Writes a decoded value as the Python expression that makes it."""

from enum import Enum
from functools import lru_cache
from typing import Any

from aegis_replication._values.annotations import field_types


def source_text(value: Any) -> str:
    """Return the `repr` of a value, but with each enum in it as `Color.RED`, or as `Color(3)` if it has no name."""
    kind: type = type(value)
    if isinstance(value, Enum):
        is_named = value.name in type(value).__members__ and value.name.isidentifier()
        return f"{kind.__name__}.{value.name}" if is_named else f"{kind.__name__}({value.value!r})"
    if kind is dict:
        return "{" + ", ".join(f"{source_text(key)}: {source_text(each)}" for key, each in value.items()) + "}"
    if kind in (list, tuple, set, frozenset):
        if not value:
            return repr(value)
        items = ", ".join(map(source_text, value))
        if kind is tuple:
            return f"({items},)" if len(value) == 1 else f"({items})"
        return f"[{items}]" if kind is list else f"{{{items}}}" if kind is set else f"frozenset({{{items}}})"
    if (names := _field_names(kind)) is None:
        return repr(value)
    return f"{kind.__name__}({', '.join(f'{name}={source_text(getattr(value, name))}' for name in names)})"


@lru_cache(maxsize=1024)
def _field_names(kind: type) -> tuple[str, ...] | None:
    """Return the names of the fields of a struct, dataclass or similar class; None for any other.

    A field with `repr=False` is left out, because it may hold a secret.
    """
    if (fields := field_types(kind)) is None:
        return None
    declared = getattr(kind, "__dataclass_fields__", None) or getattr(kind, "__pydantic_fields__", {})
    return tuple(name for name in fields if name not in declared or declared[name].repr)
