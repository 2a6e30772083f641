"""Last-writer-wins, multi-value, maximum and minimum registers."""

import math
from typing import Any, ClassVar, Self

from aegis_replication.crdt.delta import Delta
from aegis_replication.crdt.kernel import ANCHOR, CausalContext, Store
from aegis_replication.crdt.replica import Replica
from aegis_replication.crdt.timestamped import TimestampedReplica
from aegis_replication.crdt.values import Stamp, canonical, freeze, plain, stamp_of, thaw
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import count
from aegis_replication.vector_clock.values import plain_scalar


class LWWRegister(TimestampedReplica):
    """A last-writer-wins register. Writes are ordered by timestamp, then by a logical counter, then by their bytes.

    A write without a timestamp gets the time of `clock`, by default the system's. With `clock=None`, the winner of two
    concurrent writes doesn't depend on time.

    A local write always takes effect. If its timestamp isn't above the stored one (a slow clock, or two writes in one
    tick), it gets the stored timestamp with the logical counter incremented. The register needs no actor id.
    """

    __slots__ = ()
    NAME: ClassVar[str] = "LWWRegister"

    @classmethod
    def with_value(cls, value: Any, timestamp: Stamp, actor: str | int | None = None) -> Self:
        """Create a register that holds `value`, written at `timestamp`."""
        register = cls(actor)
        register.set(value, timestamp)
        return register

    def set(self, value: Any, timestamp: Stamp | None = None) -> Delta:
        """Set the value and return the delta. If there is a clock, `timestamp` defaults to its time in milliseconds."""
        kept = freeze(value)
        return self._write((*next_stamp(self._stamp_for(timestamp), self._stamp()), kept))

    def set_if_newer(self, value: Any, timestamp: Stamp) -> Delta:
        """Import a write with its exact timestamp, if it is newer than the stored one. Return the delta."""
        kept, stamp = freeze(value), stamp_of(timestamp)
        if self.is_set and stamp <= self._stamp():
            return self._emit({})
        return self._write((*stamp, kept))

    def value(self) -> Any:
        """Return the value, or None before the first write."""
        return thaw(latest_write(self._store)[1][2]) if self._store else None

    @property
    def is_set(self) -> bool:
        """Whether the register holds a value."""
        return bool(self._store)

    @property
    def timestamp(self) -> int | None:
        """The timestamp of the value without its logical counter, or None before the first write."""
        return self._stamp()[0] if self._store else None

    @classmethod
    def resolve(cls, dot: Dot, mine: Any, theirs: Any) -> Any:
        """Join two payloads of one dot. Among writes without an actor, the latest wins."""
        if dot == ANCHOR:
            return max(mine, theirs, key=lambda write: (write[:2], canonical(write[2])))
        return super().resolve(dot, mine, theirs)

    @staticmethod
    def plain_payload(payload: Any) -> Any:
        """Return the serializable form of a write, or of an LWWMap's tombstone."""
        return [*payload[:2], plain(payload[2])] if len(payload) > 2 else [*payload]

    @staticmethod
    def read_payload(plain: Any) -> tuple[Any, ...]:
        """Validate a decoded payload and return its stored form."""
        timestamp, logical, value = plain
        return count(timestamp, "timestamp"), count(logical, "logical"), freeze(value)

    def _stamp(self) -> tuple[int, int]:
        """Return the stored timestamp, or one below all valid timestamps if the register is empty."""
        return latest_write(self._store)[1][:2] if self._store else (-1, 0)

    def _write(self, write: tuple[int, int, Any]) -> Delta:
        is_anchored = self._actor is None and self._parent is None  # nested writes need removable dots
        dot = ANCHOR if is_anchored else self._mint_dots()
        gone = [each for each in self._store if each != ANCHOR]
        for each in gone:
            del self._store[each]
        self._store[dot] = write
        return self._emit({dot: write}, gone)


class MVRegister(Replica):
    """A multi-value register, which keeps all concurrent writes until a causally later write replaces them."""

    __slots__ = ()
    NAME: ClassVar[str] = "MVRegister"

    def set(self, value: Any, *, context: CausalContext | None = None) -> Delta:
        """Replace the observed values, or only those in the read `context`, and return the delta."""
        kept = freeze(value)
        return self._replace_dots(kept, self._observed_dots(self._store, context))

    def clear(self, *, context: CausalContext | None = None) -> Delta:
        """Remove the observed values, or only those in the read `context`, and return the delta."""
        return self._remove_dots(self._observed_dots(self._store, context))

    def value(self) -> list[Any]:
        """Return the distinct concurrent values, sorted by their encoding."""
        return [thaw(kept) for _, kept in sorted({canonical(kept): kept for kept in self._store.values()}.items())]

    def get(self) -> list[Any]:
        """Return the same list as `value`."""
        return self.value()

    @property
    def has_conflict(self) -> bool:
        """Whether the register holds more than one distinct value."""
        return self.value_count > 1

    @property
    def value_count(self) -> int:
        """The number of distinct values."""
        return len(self.value())

    @staticmethod
    def plain_payload(payload: Any) -> Any:
        """Return the serializable form of a payload."""
        return plain(payload)

    @staticmethod
    def read_payload(plain: Any) -> Any:
        """Validate a decoded payload and return its stored form."""
        return freeze(plain)


class MaxRegister(Replica):
    """A register that holds the highest number written. In an ORMap, removing its key removes the observed writes."""

    __slots__ = ()
    NAME: ClassVar[str] = "MaxRegister"

    def set(self, value: int | float) -> Delta:
        """Write a number and return the delta. The value changes only if the number is a new extreme.

        In an ORMap the write is always recorded, so that it survives a concurrent removal.
        """
        kept = _checked_number(value)
        best = self.value() if self._parent is None else None
        if best is not None and self._pick_winner(kept, best) == best:
            return self._emit({})
        superseded = [
            dot for dot, number in self._store.items() if _sort_key(self._pick_winner(number, kept)) == _sort_key(kept)
        ]
        return self._replace_dots(kept, superseded)

    def value(self) -> int | float | None:
        """Return the winning number, or None before the first write."""
        return self._pick_winner(*self._store.values()) if self._store else None

    @staticmethod
    def read_payload(plain: Any) -> int | float:
        """Validate a decoded payload and return its stored form."""
        return _checked_number(plain)

    @classmethod
    def collect_store(cls, store: Store, cut: CausalContext) -> int:
        """Keep only the winner among the stable writes. Return the number of entries removed."""
        known = sorted(dot for dot in store if dot in cut)
        if len(known) < 2:
            return 0
        best = _sort_key(cls._pick_winner(*(store[dot] for dot in known)))
        winner = next(dot for dot in known if _sort_key(store[dot]) == best)
        for dot in known:
            if dot != winner:
                del store[dot]
        return len(known) - 1

    @staticmethod
    def _pick_winner(*kept: int | float) -> int | float:
        return max(kept, key=_sort_key)


class MinRegister(MaxRegister):
    """A register that holds the lowest number written."""

    __slots__ = ()
    NAME: ClassVar[str] = "MinRegister"

    @staticmethod
    def _pick_winner(*kept: int | float) -> int | float:
        return min(kept, key=_sort_key)


# --- last write wins: also used by LWWMap ----------------------------------------------------------------------------


def next_stamp(wanted: tuple[int, int], stored: tuple[int, int]) -> tuple[int, int]:
    """Return `wanted` if it is later than `stored`, else the next logical tick, so that a local write always wins."""
    return wanted if wanted > stored else (stored[0], stored[1] + 1)


def latest_write(leaf: Store) -> tuple[Dot, Any]:
    """Return the dot and payload of the winning write.

    Timestamp ties are broken by the encoded value, because dots can be renamed. The dot only orders identical writes.
    """
    if len(leaf) == 1:
        return next(iter(leaf.items()))
    return max(leaf.items(), key=lambda item: (item[1][:2], [*map(canonical, item[1][2:])], item[0]))


def _checked_number(value: Any) -> int | float:
    value = plain_scalar(value)
    if type(value) is int and -(2**63) <= value < 2**63:
        return value
    if type(value) is float and math.isfinite(value):
        return value + 0.0
    raise InvalidArgument(f"{value!r}: give a whole number of 64 bits or a finite float")


def _sort_key(number: int | float) -> tuple[int | float, bool]:
    return number, type(number) is float  # 1 and 1.0 are equal, and their bytes are not
