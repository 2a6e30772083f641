"""Enable-wins and disable-wins flags."""

from typing import Any, ClassVar

from aegis_replication.crdt.delta import Delta
from aegis_replication.crdt.kernel import CausalContext
from aegis_replication.crdt.replica import Replica
from aegis_replication.errors import InvalidArgument


def read_bool(plain: Any) -> bool:
    """Validate a decoded Boolean payload."""
    if type(plain) is bool:
        return plain
    raise InvalidArgument(f"payload {plain!r}: expected true or false")


class EWFlag(Replica):
    """A flag, initially disabled, in which an enable wins over a concurrent disable."""

    __slots__ = ()
    NAME: ClassVar[str] = "EWFlag"
    read_payload = staticmethod(read_bool)

    def enable(self, *, context: CausalContext | None = None) -> Delta:
        """Enable the flag, superseding the observed updates or those in the read `context`. Return the delta."""
        return self._replace_dots(True, self._observed_dots(self._store, context))

    def disable(self, *, context: CausalContext | None = None) -> Delta:
        """Remove the observed enables, or only those in the read `context`, and return the delta."""
        return self._remove_dots(self._observed_dots(self._store, context))

    def value(self) -> bool:
        """Return whether the flag is enabled."""
        return bool(self._store)

    def __bool__(self) -> bool:
        return self.value()


class DWFlag(EWFlag):
    """A flag, initially disabled, in which a disable wins over a concurrent enable."""

    __slots__ = ()
    NAME: ClassVar[str] = "DWFlag"

    def disable(self, *, context: CausalContext | None = None) -> Delta:
        """Disable the flag, overriding concurrent enables, and return the delta."""
        return self._replace_dots(False, self._observed_dots(self._store, context))

    def value(self) -> bool:
        """Return whether the flag is enabled."""
        return bool(self._store) and all(self._store.values())
