"""Values versioned with a vector clock."""

from typing import Any, ClassVar, Self

import msgspec

from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock.clock import Ordering, VectorClock
from aegis_replication.vector_clock.codec import count
from aegis_replication.vector_clock.encodable import Encodable
from aegis_replication.vector_clock.values import Carrier, carried


class VersionedValue(Encodable, msgspec.Struct, frozen=True):
    """A value and the vector clock of its write. Only the clock determines order; the timestamp is informational."""

    value: Any
    clock: VectorClock
    timestamp_ms: int = 0
    _KIND: ClassVar[str] = "VersionedValue"

    def __post_init__(self) -> None:
        if type(self.clock) is not VectorClock:
            raise InvalidArgument(f"clock {self.clock!r}: give a VectorClock")
        msgspec.structs.force_setattr(self, "timestamp_ms", count(self.timestamp_ms, "timestamp_ms"))
        msgspec.structs.force_setattr(self, "clock", self.clock.copy())  # the caller may mutate its clock

    def compare(self, other: VersionedValue) -> Ordering:
        """Return the causal relation of this version to `other`."""
        return self.clock.compare(other.clock)

    def happened_before(self, other: VersionedValue) -> bool:
        """Return whether this version strictly precedes `other`."""
        return self.clock.happened_before(other.clock)

    def happened_after(self, other: VersionedValue) -> bool:
        """Return whether this version strictly follows `other`."""
        return self.clock.happened_after(other.clock)

    def is_concurrent_with(self, other: VersionedValue) -> bool:
        """Return whether the versions differ and neither precedes the other."""
        return self.clock.is_concurrent_with(other.clock)

    def __hash__(self) -> int:
        return hash((self.clock, self.timestamp_ms))  # the value may be a list

    def _to_body(self, carrier: Carrier) -> list[Any]:
        return [carried(self.value, carrier, "value"), self.clock.to_dict(), self.timestamp_ms]

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        value, counts, timestamp_ms = body
        return cls(carried(value, carrier, "value"), VectorClock(dict(counts.items())), timestamp_ms)
