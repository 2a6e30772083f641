"""Hybrid logical clocks (Kulkarni et al. 2014), whose timestamps respect causality and stay close to physical time."""

from collections.abc import Callable
from typing import Any, ClassVar, Final, Self

import msgspec

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import ClockSkewError, InvalidArgument
from aegis_replication.vector_clock.codec import actor_id, count
from aegis_replication.vector_clock.encodable import Encodable
from aegis_replication.vector_clock.values import Carrier

LOGICAL_MAX: Final = 2**16 - 1
PHYSICAL_MAX: Final = 2**48 - 1
"""The highest physical time, in milliseconds since 1970 (the year 10889)."""


class HybridTimestamp(Encodable, msgspec.Struct, frozen=True, gc=False, order=True):
    """A timestamp that is totally ordered by physical milliseconds, then logical counter, then node.

    `node` must be text: "7" for `HybridLogicalClock(7)`. With a number, the timestamp can't be decoded, and ordering it
    against a clock's timestamp of the same time raises TypeError.
    """

    physical_ms: int
    logical: int = 0
    node: str = ""
    _KIND: ClassVar[str] = "HybridTimestamp"

    def __post_init__(self) -> None:
        physical_ms, logical = count(self.physical_ms, "physical_ms"), count(self.logical, "logical")
        if physical_ms > PHYSICAL_MAX:
            raise InvalidArgument(f"physical_ms = {self.physical_ms}: must be below 2**48 (milliseconds since 1970)")
        if logical > LOGICAL_MAX:
            raise InvalidArgument(f"logical = {self.logical}: must be below 2**16")
        if type(self.physical_ms) is not int or type(self.logical) is not int:
            msgspec.structs.force_setattr(self, "physical_ms", physical_ms)
            msgspec.structs.force_setattr(self, "logical", logical)

    def pack(self) -> int:
        """Return an order-preserving integer of 48 physical and 16 logical bits. The node is omitted."""
        return self.physical_ms << 16 | self.logical

    @classmethod
    def unpack(cls, packed: int, node: str = "") -> Self:
        """Create a timestamp from the result of `pack` and a node."""
        number = as_whole_number(packed)
        if number is None or not 0 <= number < 2**64:
            raise InvalidArgument(f"packed {packed!r}: give a whole number from 0 to 2**64 - 1")
        return cls(number >> 16, number & LOGICAL_MAX, node)

    def _to_body(self, carrier: Carrier) -> Any:
        return self.body()

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        return cls.from_body(body)

    def body(self) -> list[Any]:
        """Return the serializable list [physical_ms, logical, node]."""
        return [self.physical_ms, self.logical, self.node]

    @classmethod
    def from_body(cls, body: Any) -> Self:
        """Create a timestamp from the result of `body`."""
        physical_ms, logical, node = body
        if type(node) is not str:  # a number couldn't be compared with the node of a clock's timestamp
            raise InvalidArgument(f"node {node!r}: expected text")
        return cls(physical_ms, logical, node)


class HybridLogicalClock:
    """A source of monotonic timestamps with a bounded offset from the wall clock.

    The caller passes its wall clock as `now_ms`, in milliseconds since 1970. If a timestamp would be more than
    `max_offset_ms` ahead of it, because of a remote timestamp or a wall clock that was set back, the call raises
    ClockSkewError.

    To stay monotonic across restarts, pass `persist`. It is called with a new upper bound in milliseconds before any
    timestamp above the previous bound is issued, and must not return until the bound is durable. While the wall clock
    runs normally, that happens at most once per `persist_step_ms`. After a restart, pass the bound as
    `resume_after_ms`.

    If the old clock was almost `max_offset_ms` ahead, the resumed one can raise ClockSkewError for up to
    `persist_step_ms`. If the 16-bit logical counter overflows, the clock continues with the next millisecond.
    """

    __slots__ = ("node", "max_offset_ms", "_physical_ms", "_logical", "_bound_ms", "_persist", "_persist_step_ms")

    def __init__(
        self,
        node: str | int,
        *,
        max_offset_ms: int = 250,
        resume_after_ms: int = 0,
        persist: Callable[[int], None] | None = None,
        persist_step_ms: int = 100,
    ) -> None:
        self.node = actor_id(node)
        self.max_offset_ms = count(max_offset_ms, "max_offset_ms", least=1)
        self._persist_step_ms = count(persist_step_ms, "persist_step_ms", least=1)
        if self._persist_step_ms > self.max_offset_ms:
            raise InvalidArgument(
                f"persist_step_ms = {persist_step_ms}: must not exceed max_offset_ms ({max_offset_ms} ms), or a "
                f"restarted clock could be too far ahead; try {min(100, self.max_offset_ms)}"
            )
        # The latest timestamp, which only increases. Initially the whole millisecond of the old bound counts as used.
        self._physical_ms = count(resume_after_ms, "resume_after_ms")
        self._logical = LOGICAL_MAX if self._physical_ms else 0
        # Invariant: no issued timestamp exceeds this bound, and `persist` has returned for it.
        self._bound_ms = self._physical_ms
        self._persist = persist

    def now(self, now_ms: int) -> HybridTimestamp:
        """Return a timestamp above all earlier ones. Raises ClockSkewError if `now_ms` has moved back too far."""
        return self._advance(now_ms, 0, -1, "its own past")

    tick = now

    def update(self, remote: HybridTimestamp, now_ms: int) -> HybridTimestamp:
        """Return a timestamp above `remote` and all earlier ones.

        If it would be more than `max_offset_ms` ahead, raises ClockSkewError and leaves the clock unchanged.
        """
        ahead_ms = remote.physical_ms - count(now_ms, "now_ms")
        if ahead_ms > self.max_offset_ms:
            raise ClockSkewError(f"node {remote.node!r}", ahead_ms, self.max_offset_ms)
        return self._advance(now_ms, remote.physical_ms, remote.logical, f"node {remote.node!r}")

    receive = update

    def read(self) -> HybridTimestamp:
        """Return the latest timestamp without advancing the clock."""
        return HybridTimestamp(self._physical_ms, self._logical, self.node)

    def offset_ms(self, now_ms: int) -> int:
        """Return how far the clock is ahead of `now_ms`, or 0. Consider warning at 80% of `max_offset_ms`."""
        return max(0, self._physical_ms - now_ms)

    @property
    def upper_bound_ms(self) -> int:
        """The bound last passed to `persist`; initially `resume_after_ms`."""
        return self._bound_ms

    def _advance(self, now_ms: int, remote_ms: int, remote_logical: int, source: str) -> HybridTimestamp:
        now_ms = count(now_ms, "now_ms")
        physical_ms, logical = max((now_ms, -1), (self._physical_ms, self._logical), (remote_ms, remote_logical))
        logical += 1
        if logical > LOGICAL_MAX:
            physical_ms, logical = physical_ms + 1, 0
        if physical_ms - now_ms > self.max_offset_ms:
            raise ClockSkewError(source, physical_ms - now_ms, self.max_offset_ms)
        stamp = HybridTimestamp(physical_ms, logical, self.node)  # an invalid time must not become the bound
        if physical_ms > self._bound_ms:
            bound_ms = physical_ms + self._persist_step_ms - 1
            if self._persist is not None:
                self._persist(bound_ms)  # if this raises, the clock is unchanged
            self._bound_ms = bound_ms
        self._physical_ms, self._logical = physical_ms, logical
        return stamp

    def __repr__(self) -> str:
        return f"HybridLogicalClock({self.node!r}, {self._physical_ms} ms + {self._logical})"
