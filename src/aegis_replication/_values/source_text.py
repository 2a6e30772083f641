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
    # The class's own text decides which fields are shown, because it may hide a secret.
    text, fields = repr(value), {name: getattr(value, name) for name in _field_names(kind)}
    shown = [f"{name}={source_text(each)}" for name, each in fields.items() if f"{name}={each!r}" in text]
    return f"{kind.__name__}({', '.join(shown)})" if shown else text


@lru_cache(maxsize=1024)
def _field_names(kind: type) -> tuple[str, ...]:
    """Return the names of the fields of a struct, dataclass or similar class; none for any other."""
    return (*(field_types(kind) or ()),)
