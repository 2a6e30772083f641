"""All attributes of an object. `vars` omits those in slots."""

from functools import cache
from typing import Any


def attributes_of(value: Any) -> dict[str, Any]:
    """Return the attributes in the slots of `value`, and then the others."""
    return {name: getattr(value, name) for name in _slots(type(value))} | getattr(value, "__dict__", {})


@cache
def _slots(kind: type) -> list[str]:
    return [name for base in kind.__mro__ for name in vars(base).get("__slots__", ()) if not name.startswith("__")]
