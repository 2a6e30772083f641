"""Interval tree clocks (Almeida et al. 2008), which track causality among a changing set of replicas without ids."""

from typing import Any, ClassVar, Self, TypeAlias

from aegis_replication._base.arguments import as_whole_number
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock.clock import Ordering
from aegis_replication.vector_clock.codec import COUNT_MAX
from aegis_replication.vector_clock.encodable import Encodable
from aegis_replication.vector_clock.values import Carrier

Identity: TypeAlias = Any
"""The part of [0, 1) that a stamp owns: 0, 1, or a pair of halves."""

Events: TypeAlias = Any
"""The event counts over [0, 1): n, or (n, left half, right half)."""

DEPTH_MAX = 200
"""The maximum depth of an identity or event tree."""


class IntervalTreeClock(Encodable):
    """An immutable stamp: `seed`, then `fork` per new replica, `event` per change, `join` to merge or retire."""

    __slots__ = ("identity", "events")
    _KIND: ClassVar[str] = "IntervalTreeClock"

    def __init__(self, identity: Identity, events: Events) -> None:
        self.identity: Identity = _checked_identity(identity, DEPTH_MAX)
        self.events: Events = _checked_events(events, DEPTH_MAX)

    @classmethod
    def seed(cls) -> Self:
        """Return the initial stamp, which owns the whole interval."""
        return cls(1, 0)

    def fork(self) -> tuple[IntervalTreeClock, IntervalTreeClock]:
        """Return two stamps with this history and disjoint parts of this identity. Don't use this stamp afterwards.

        Raises InvalidArgument after 200 successive forks without a join.
        """
        left, right = _split_identity(self.identity)
        if _depth(left) > DEPTH_MAX:
            raise InvalidArgument(
                f"this stamp was forked {DEPTH_MAX} times in a row: join stamps that are no longer needed, or fork "
                "another stamp"
            )
        return IntervalTreeClock(left, self.events), IntervalTreeClock(right, self.events)

    def peek(self) -> IntervalTreeClock:
        """Return an anonymous stamp with the same history, to attach to a message."""
        return IntervalTreeClock(0, self.events)

    def event(self) -> IntervalTreeClock:
        """Return the stamp after one more event. Raises InvalidArgument for an anonymous stamp from `peek`."""
        if self.identity == 0:
            raise InvalidArgument("this stamp owns no part of [0, 1), so it can't record events: fork one that does")
        filled = _fill(self.identity, self.events)
        if filled != self.events:
            return IntervalTreeClock(self.identity, filled)
        return IntervalTreeClock(self.identity, _grow(self.identity, self.events)[0])

    def join(self, other: IntervalTreeClock) -> IntervalTreeClock:
        """Return the union of both histories and identities. Raises InvalidArgument if the identities overlap."""
        return IntervalTreeClock(
            _sum_identities(self.identity, other.identity), _join_events(self.events, other.events)
        )

    def leq(self, other: IntervalTreeClock) -> bool:
        """Return whether `other` includes all events of this stamp."""
        return _leq(self.events, 0, other.events, 0)

    def compare(self, other: IntervalTreeClock) -> Ordering:
        """Return the causal relation of this clock to `other`."""
        before, after = self.leq(other), other.leq(self)
        if before and after:
            return Ordering.EQUAL
        return Ordering.BEFORE if before else Ordering.AFTER if after else Ordering.CONCURRENT

    def _to_body(self, carrier: Carrier) -> Any:
        return [self.identity, self.events]

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        return cls(*body)

    def __le__(self, other: IntervalTreeClock) -> bool:
        return self.leq(other)

    def __eq__(self, other: object) -> bool:
        """Compare both identity and history. `compare` considers only the history."""
        return isinstance(other, IntervalTreeClock) and (self.identity, self.events) == (other.identity, other.events)

    def __hash__(self) -> int:
        return hash((self.identity, self.events))

    def __repr__(self) -> str:
        return f"IntervalTreeClock({self.identity!r}, {self.events!r})"


# --- identities (§5.1 to §5.2 of the paper) -------------------------------------------------------------------------


def _checked_identity(identity: Any, depth: int) -> Identity:
    if (number := as_whole_number(identity)) in (0, 1):
        return number
    if isinstance(identity, list | tuple) and len(identity) == 2 and depth:
        return _normalize_identity(_checked_identity(identity[0], depth - 1), _checked_identity(identity[1], depth - 1))
    raise InvalidArgument(f"identity {identity!r}: expected 0, 1 or a pair of identities, at most {DEPTH_MAX} deep")


def _normalize_identity(left: Identity, right: Identity) -> Identity:
    return left if left == right and left in (0, 1) else (left, right)


def _depth(identity: Identity) -> int:
    return 1 + max(map(_depth, identity)) if isinstance(identity, tuple) else 0


def _split_identity(identity: Identity) -> tuple[Identity, Identity]:
    match identity:
        case 0:
            return 0, 0
        case 1:
            return (1, 0), (0, 1)
        case (0, right):
            first, second = _split_identity(right)
            return (0, first), (0, second)
        case (left, 0):
            first, second = _split_identity(left)
            return (first, 0), (second, 0)
    left, right = identity
    return (left, 0), (0, right)


def _sum_identities(one: Identity, other: Identity) -> Identity:
    if one == 0 or other == 0:
        return other if one == 0 else one
    if one == 1 or other == 1:
        raise InvalidArgument("two stamps own the same part of [0, 1): one was copied, or used after being forked")
    return _normalize_identity(_sum_identities(one[0], other[0]), _sum_identities(one[1], other[1]))


# --- events (§5.3) --------------------------------------------------------------------------------------------------


def _checked_events(events: Any, depth: int) -> Events:
    number = as_whole_number(events)
    if number is not None and 0 <= number <= COUNT_MAX:
        return number
    if isinstance(events, list | tuple) and len(events) == 3 and depth:
        base = as_whole_number(events[0])
        if base is not None and base >= 0:
            return _normalize_events(base, _checked_events(events[1], depth - 1), _checked_events(events[2], depth - 1))
    raise InvalidArgument(f"events {events!r}: expected n or (n, left, right), at most {DEPTH_MAX} deep")


def _base_count(events: Events) -> int:
    """Return the count at the root. In normal form it is the minimum, because one half always starts at 0."""
    return events if isinstance(events, int) else int(events[0])


def _lift(events: Events, by: int) -> Events:
    return events + by if isinstance(events, int) else (events[0] + by, events[1], events[2])


def _normalize_events(base: int, left: Events, right: Events) -> Events:
    if isinstance(left, int) and left == right:
        return base + left
    lower = min(_base_count(left), _base_count(right))
    return (base + lower, _lift(left, -lower), _lift(right, -lower))


def _max_count(events: Events) -> int:
    return events if isinstance(events, int) else int(events[0]) + max(_max_count(events[1]), _max_count(events[2]))


def _leq(one: Events, one_base: int, other: Events, other_base: int) -> bool:
    one_base, other_base = one_base + _base_count(one), other_base + _base_count(other)
    if one_base > other_base:
        return False
    if isinstance(one, int):
        return True
    left, right = (0, 0) if isinstance(other, int) else other[1:]
    return _leq(one[1], one_base, left, other_base) and _leq(one[2], one_base, right, other_base)


def _join_events(one: Events, other: Events) -> Events:
    if isinstance(one, int) and isinstance(other, int):
        return max(one, other)
    if _base_count(one) > _base_count(other):
        one, other = other, one
    rise = _base_count(other) - _base_count(one)
    left, right = (0, 0) if isinstance(one, int) else one[1:]
    other_left, other_right = (0, 0) if isinstance(other, int) else other[1:]
    return _normalize_events(
        _base_count(one), _join_events(left, _lift(other_left, rise)), _join_events(right, _lift(other_right, rise))
    )


def _fill(identity: Identity, events: Events) -> Events:
    """Increase the counts in the owned interval wherever that simplifies the tree (§5.3.3)."""
    if identity == 0 or isinstance(events, int):
        return events
    if identity == 1:
        return _max_count(events)
    base, left, right = events
    if identity[0] == 1:
        right = _fill(identity[1], right)
        return _normalize_events(base, max(_max_count(left), _base_count(right)), right)
    if identity[1] == 1:
        left = _fill(identity[0], left)
        return _normalize_events(base, left, max(_max_count(right), _base_count(left)))
    return _normalize_events(base, _fill(identity[0], left), _fill(identity[1], right))


def _grow(identity: Identity, events: Events) -> tuple[Events, int]:
    """Return the tree with one event at the cheapest owned position, and the cost. New nodes cost most (§5.3.4)."""
    if isinstance(events, int):
        if identity == 1:
            return events + 1, 0
        grown, cost = _grow(identity, (events, 0, 0))
        return grown, cost + 1_000
    base, left, right = events
    if identity == 1:
        identity = (1, 1)
    choices = []  # the right half comes first, and so wins a tie
    if identity[1] != 0:
        grown, cost = _grow(identity[1], right)
        choices.append(((base, left, grown), cost + 1))
    if identity[0] != 0:
        grown, cost = _grow(identity[0], left)
        choices.append(((base, grown, right), cost + 1))
    return min(choices, key=lambda choice: choice[1])
