"""The check that a later command finds a value in the state as an earlier one has left it."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import msgspec

from aegis_replication._values.round_trip import RoundTrip

_COLLECTIONS: Final = (list, tuple, set, frozenset)


class StateRoundTrip(RoundTrip):
    """A RoundTrip that also accepts a field's own default, and one builtin collection for another.

    The latter excludes the members of a list, because a search for a tuple wouldn't find the list that it has become.
    """

    def check(self, written: Any, read: Any) -> None:
        """Raise ValueChanged unless `read` is equivalent to `written`."""
        super().check(_reshaped(written, read), read)

    def _pairs(self, written: Any, read: Any) -> Iterable[tuple[str | int, Any, Any]]:
        """Return the corresponding parts of two values, with their names. Raises ValueChanged if there are none."""
        pairs = super()._pairs(written, read)
        if isinstance(written, list | tuple):
            return pairs
        return [(step, _reshaped(before, after), after) for step, before, after in pairs]

    def _is_converted_default(self, owner: Any, name: str | int, written: Any, read: Any) -> bool:
        """Return whether a field has its default. A stored object gets that for a new field, whatever its type."""
        if isinstance(owner, msgspec.Struct):
            return any(each.name == name and each.default is written for each in msgspec.structs.fields(owner))
        field = getattr(owner, "__dataclass_fields__", {}).get(name)
        return field is not None and field.default is written


def _reshaped(written: Any, read: Any) -> Any:
    """Return a plain list, tuple or set as the kind of collection that `read` is."""
    if type(written) is not type(read) and type(written) in _COLLECTIONS and not hasattr(read, "_fields"):
        for kind in _COLLECTIONS:
            if isinstance(read, kind):
                with suppress(TypeError):  # its members have no hash
                    return kind(written)
    return written
