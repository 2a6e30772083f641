"""Values versioned with a vector clock."""

from typing import Any, Self

import msgspec

from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock.clock import Ordering, VectorClock
from aegis_replication.vector_clock.codec import count, from_json, pack, to_json, unpack
from aegis_replication.vector_clock.values import BYTES, JSON, Carrier, carried


class VersionedValue(msgspec.Struct, frozen=True):
    """A value and the vector clock of its write. Only the clock determines order; the timestamp is informational."""

    value: Any
    clock: VectorClock
    timestamp_ms: int = 0

    def __post_init__(self) -> None:
        if type(self.clock) is not VectorClock:
            raise InvalidArgument(f"clock {self.clock!r}: give a VectorClock")
        msgspec.structs.force_setattr(self, "timestamp_ms", count(self.timestamp_ms, "timestamp_ms"))
        msgspec.structs.force_setattr(self, "clock", self.clock.copy())  # the caller may mutate its clock

    def compare(self, other: "VersionedValue") -> Ordering:
        """Return the causal relation of this version to `other`."""
        return self.clock.compare(other.clock)

    def happened_before(self, other: "VersionedValue") -> bool:
        """Return whether this version strictly precedes `other`."""
        return self.clock.happened_before(other.clock)

    def happened_after(self, other: "VersionedValue") -> bool:
        """Return whether this version strictly follows `other`."""
        return self.clock.happened_after(other.clock)

    def is_concurrent_with(self, other: "VersionedValue") -> bool:
        """Return whether the versions differ and neither precedes the other."""
        return self.clock.is_concurrent_with(other.clock)

    def to_bytes(self) -> bytes:
        """Return the canonical encoding, identical for equal values of equal types.

        Raises UnencodableValue if a value would not round-trip.
        """
        return pack("VersionedValue", self._to_body(BYTES))

    @classmethod
    def from_bytes(cls, encoded: bytes) -> Self:
        """Decode the result of `to_bytes`. Raises UndecodableBytes, or IncompatibleVersion for a newer format."""
        return unpack("VersionedValue", encoded, lambda body: cls._from_body(body, BYTES))

    def to_json(self) -> str:
        """Return the JSON encoding. Raises UnencodableValue if JSON can't represent a value."""
        return to_json(self._to_body(JSON))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Decode the result of `to_json`. Raises UndecodableBytes."""
        return from_json("VersionedValue", text, lambda body: cls._from_body(body, JSON))

    def __hash__(self) -> int:
        return hash((self.clock, self.timestamp_ms))  # the value may be a list

    def _to_body(self, carrier: Carrier) -> list[Any]:
        return [carried(self.value, carrier, "value"), self.clock.to_dict(), self.timestamp_ms]

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        value, counts, timestamp_ms = body
        return cls(carried(value, carrier, "value"), VectorClock(dict(counts.items())), timestamp_ms)
