"""Vector clocks (Fidge 1988, Mattern 1989), which tell causally ordered events from concurrent ones."""

import enum
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, Self

from aegis_replication._base.arguments import as_whole_number, several
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock.codec import COUNT_MAX, actor_id, count
from aegis_replication.vector_clock.encodable import Encodable
from aegis_replication.vector_clock.values import JSON, Carrier


class Ordering(enum.Enum):
    """The causal relation of one clock to another."""

    BEFORE = "before"
    AFTER = "after"
    EQUAL = "equal"
    CONCURRENT = "concurrent"


def counts_of(counts: Mapping[str, int] | Iterable[tuple[str, int]]) -> dict[str, int]:
    """Convert a mapping or an iterable of pairs to a dict. Raises InvalidArgument for anything else."""
    try:
        return dict(counts if isinstance(counts, Mapping) else several("counts", counts))
    except TypeError, ValueError:
        raise InvalidArgument(f"counts {counts!r}: give a dict, such as {{'n1': 3}}") from None


class CausalHistory(Encodable):
    """The base class of mutable sets of events, which are partially ordered by inclusion."""

    __slots__ = ("_is_frozen",)
    _is_frozen: bool  # set by __hash__ and never cleared, because the hash of a key must not change

    def copy(self) -> Any:
        """Return an independent, mutable copy."""
        raise NotImplementedError

    def compare(self, other: Self) -> Ordering:
        """Return the causal relation of this clock to `other`."""
        after, before = self >= other, other >= self
        if before and after:
            return Ordering.EQUAL
        return Ordering.AFTER if after else Ordering.BEFORE if before else Ordering.CONCURRENT

    def __ge__(self, other: Any) -> bool:
        raise NotImplementedError

    def __le__(self, other: Self) -> bool:
        return other >= self

    def __lt__(self, other: Self) -> bool:
        return self != other and other >= self

    def __gt__(self, other: Self) -> bool:
        return self != other and self >= other

    def __copy__(self) -> Any:
        return self.copy()

    def __getstate__(self) -> Any:
        """Return the attributes to pickle. The unpickled history is mutable, like a copy."""
        state: Any = super().__getstate__()
        return state[0], state[1] | {"_is_frozen": False}

    def __deepcopy__(self, memo: Any) -> Any:
        return self.copy()

    def _require_mutable(self) -> None:
        if self._is_frozen:
            raise InvalidArgument(
                f"{self!r} is immutable because it was hashed, as a set or dict key is: change a copy()"
            )


class VectorClock(CausalHistory):
    """A count of events per node. An absent node has count 0, and zero counts are not stored.

    Comparison operators implement the happened-before partial order, so `<`, `<=`, `>` and `>=` are all false for
    concurrent clocks. Hashing a clock makes it immutable; its copies are mutable.
    """

    __slots__ = ("_counts",)
    _KIND: ClassVar[str] = "VectorClock"

    def __init__(self, counts: Mapping[str, int] | Iterable[tuple[str, int]] = ()) -> None:
        # Invariant: no count is 0, so that equal clocks are equal dicts.
        self._counts: dict[str, int] = {}
        self._is_frozen = False
        for node, events in counts_of(counts).items():
            self.set(node, events)

    def increment(self, node: str | int, by: int = 1) -> Self:
        """Add `by` to the node's count and return this clock."""
        self._require_mutable()
        node = actor_id(node)
        events = self._counts.get(node, 0) + count(by, "increment", least=1)
        if events > COUNT_MAX:
            raise InvalidArgument(f"the count of node {node!r} would be {events}: the limit is 2**63 - 1")
        self._counts[node] = events
        return self

    def merge(self, other: VectorClock) -> Self:
        """Update this clock to the pointwise maximum of both, and return it."""
        self._require_mutable()
        for node, events in other._counts.items():
            if events > self._counts.get(node, 0):
                self._counts[node] = events
        return self

    def merged(self, other: VectorClock) -> VectorClock:
        """Return the pointwise maximum of both clocks as a new clock."""
        return self.copy().merge(other)

    def descends_from(self, other: VectorClock) -> bool:
        """Return whether this clock includes all events of `other`. True for equal clocks."""
        counts = self._counts
        return all(counts.get(node, 0) >= events for node, events in other._counts.items())

    def dominates(self, other: VectorClock) -> bool:
        """Return whether this clock includes all events of `other` and at least one more."""
        return self.compare(other) is Ordering.AFTER

    def happened_before(self, other: VectorClock) -> bool:
        """Return whether this clock strictly precedes `other`."""
        return self.compare(other) is Ordering.BEFORE

    def happened_after(self, other: VectorClock) -> bool:
        """Return whether this clock strictly follows `other`."""
        return self.compare(other) is Ordering.AFTER

    def is_concurrent_with(self, other: VectorClock) -> bool:
        """Return whether each clock has an event that the other lacks. Equal clocks are not concurrent."""
        return self.compare(other) is Ordering.CONCURRENT

    def meet(self, other: VectorClock) -> VectorClock:
        """Return the pointwise minimum (greatest lower bound) as a new clock."""
        return VectorClock({node: min(events, other.get(node)) for node, events in self._counts.items()})

    def difference(self, other: VectorClock) -> dict[str, tuple[int, int]]:
        """Return, per node, the inclusive range (first, last) of events that this clock has and `other` lacks."""
        return {
            node: (other.get(node) + 1, events) for node, events in self._counts.items() if events > other.get(node)
        }

    def get(self, node: str | int) -> int:
        """Return the node's count, or 0 if it is absent."""
        return self._counts.get(actor_id(node), 0)

    def set(self, node: str | int, events: int) -> None:
        """Set the node's count. A count of 0 removes the node."""
        self._require_mutable()
        node = actor_id(node)
        if events := count(events):
            self._counts[node] = events
        else:
            self._counts.pop(node, None)

    def remove(self, node: str | int) -> int:
        """Remove a node and return its count. This is only safe if the node will never appear again."""
        self._require_mutable()
        return self._counts.pop(actor_id(node), 0)

    def prune(self, retired: Iterable[str], stable: VectorClock) -> list[str]:
        """Remove and return the `retired` nodes whose events are all in `stable`, which all replicas have seen.

        Unlike pruning by age, this doesn't make ordered clocks concurrent, provided that all replicas prune the same
        nodes.
        """
        gone = [node for node in several("retired", retired) if 0 < self.get(node) <= stable.get(node)]
        for node in gone:
            self.remove(node)
        return gone

    def reset(self) -> None:
        """Remove all counts."""
        self._require_mutable()
        self._counts.clear()

    @property
    def nodes(self) -> list[str]:
        """The sorted ids of the nodes with a nonzero count."""
        return sorted(self._counts)

    @property
    def max_value(self) -> int:
        """The highest count, or 0 if the clock is empty."""
        return max(self._counts.values(), default=0)

    @property
    def sum(self) -> int:
        """The total number of events."""
        return sum(self._counts.values())

    @property
    def is_empty(self) -> bool:
        """Whether the clock has no events."""
        return not self._counts

    def copy(self) -> VectorClock:
        """Return an independent, mutable copy."""
        clone = VectorClock()
        clone._counts.update(self._counts)
        return clone

    def to_dict(self) -> dict[str, int]:
        """Return the counts as a new dict, sorted by node."""
        return dict(sorted(self._counts.items()))

    def _to_body(self, carrier: Carrier) -> Any:
        """Return an object that maps nodes to counts for JSON, and sorted pairs for bytes."""
        return self.to_dict() if carrier is JSON else sorted(self._counts.items())

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        return cls(dict(body.items()) if carrier is JSON else body)

    def __len__(self) -> int:
        return len(self._counts)

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._counts))

    def __contains__(self, node: object) -> bool:
        number = as_whole_number(node)
        return (node if number is None else str(number)) in self._counts

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VectorClock) and self._counts == other._counts

    __ge__ = descends_from

    def __hash__(self) -> int:
        self._is_frozen = True
        return hash(frozenset(self._counts.items()))

    def __repr__(self) -> str:
        return f"VectorClock({self.to_dict()!r})"
