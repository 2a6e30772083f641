"""Lamport clocks (Lamport 1978), which give events a total order consistent with causality."""

from typing import Any, ClassVar, Self

import msgspec

from aegis_replication.vector_clock.codec import actor_id, count
from aegis_replication.vector_clock.encodable import Encodable
from aegis_replication.vector_clock.values import Carrier


class LamportTimestamp(msgspec.Struct, frozen=True, gc=False, order=True):
    """A Lamport time and its node. The node breaks ties, which makes the order total."""

    time: int
    node: str


class LamportClock(Encodable):
    """A scalar logical clock: if a happened before b, then a has the lower time. The converse doesn't hold."""

    __slots__ = ("node", "value")
    _KIND: ClassVar[str] = "LamportClock"

    def __init__(self, node: str | int, value: int = 0) -> None:
        self.node = actor_id(node)
        # The time of the latest event. Never decreases.
        self.value = count(value, "value")

    def tick(self) -> LamportTimestamp:
        """Record a local event, such as sending a message, and return its timestamp."""
        self.value = count(self.value + 1, "value")
        return self.read()

    def receive(self, remote: LamportTimestamp | int) -> LamportTimestamp:
        """Record the receipt of a message with timestamp `remote`, and return the new timestamp."""
        self.merge(remote)
        return self.tick()

    def merge(self, remote: LamportTimestamp | int) -> None:
        """Advance to `remote` if it is later, without recording an event."""
        self.value = max(self.value, count(remote.time if isinstance(remote, LamportTimestamp) else remote, "remote"))

    def read(self) -> LamportTimestamp:
        """Return the latest timestamp without advancing the clock."""
        return LamportTimestamp(self.value, self.node)

    def _to_body(self, carrier: Carrier) -> Any:
        return [self.node, self.value]

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        return cls(body[0], body[1])

    def __eq__(self, other: object) -> bool:
        return isinstance(other, LamportClock) and self.read() == other.read()

    __hash__ = None  # type: ignore[assignment]  # mutable; use its timestamps as keys

    def __repr__(self) -> str:
        return f"LamportClock({self.node!r}, {self.value})"
