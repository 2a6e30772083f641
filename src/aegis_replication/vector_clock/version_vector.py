"""Version vectors with exceptions (Malkhi and Terry 2005): exact sets of observed events, which may have gaps."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, ClassVar, Final, Self, TypeAlias

from aegis_replication._base.arguments import as_whole_number, several
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import runs as run_sets
from aegis_replication.vector_clock.clock import CausalHistory, VectorClock, counts_of
from aegis_replication.vector_clock.codec import actor_id, count
from aegis_replication.vector_clock.runs import Runs
from aegis_replication.vector_clock.values import Carrier

Dot: TypeAlias = tuple[str, int]
"""One event: the actor's name and its count, which starts at 1."""

_EMPTY: tuple[()] = ()
_RUNS_ADDED_SINGLY_MAX: Final = 16  # more are merged by sorting


class VersionVector(CausalHistory):
    """A set of dots, stored per actor as a contiguous prefix 1..n and runs of dots received out of order.

    Merging takes the union instead of the maximum, so it never includes an unobserved dot. Hashing a vector makes it
    immutable; its copies are mutable.
    """

    __slots__ = ("_prefix", "_beyond")
    _KIND: ClassVar[str] = "VersionVector"

    def __init__(
        self, prefix: Mapping[str, int] | Iterable[tuple[str, int]] = _EMPTY, dots: Iterable[Dot] = _EMPTY
    ) -> None:
        # Actor -> n: 1..n are all seen. Invariant: no n is 0.
        self._prefix: dict[str, int] = {}
        # Actor -> the runs after its prefix. Invariant: no list is empty, and its first run starts above prefix + 1.
        self._beyond: dict[str, Runs] = {}
        self._is_frozen = False
        if prefix is _EMPTY and dots is _EMPTY:  # fast path for copy(): validation costs more than copying
            return
        for actor, last in counts_of(prefix).items():
            if count(last):
                self.add_run(actor, 1, last)
        for actor, number in several("dots", dots):
            self.add_run(actor, number, number)

    def event(self, actor: str) -> Dot:
        """Add and return the dot after the actor's highest, regardless of gaps."""
        actor = actor_id(actor)
        number = self.highest(actor) + 1
        self.add_run(actor, number, number)
        return (actor, number)

    def mint(self, actor: str, count: int = 1) -> Dot:
        """Add `count` consecutive dots and return the first. A fast form of `event` for a validated actor id."""
        if self._is_frozen or actor in self._beyond:
            number = self.highest(actor) + 1
            self.add_run(actor, number, number + count - 1)
            return (actor, number)
        last = self._prefix.get(actor, 0)
        self._prefix[actor] = last + count
        return (actor, last + 1)

    def add(self, dot: Dot) -> None:
        """Add one dot."""
        self.add_run(dot[0], dot[1], dot[1])

    def add_run(self, actor: str, first: int, last: int) -> None:
        """Add the dots from (actor, first) to (actor, last) inclusive."""
        self._require_mutable()
        actor = actor_id(actor)
        first = count(first, "first", least=1)
        last = count(last, "last", least=first)
        prefix = self._prefix.get(actor, 0)
        if first <= prefix + 1 and actor not in self._beyond:
            self._prefix[actor] = max(prefix, last)
        else:
            self._add_among_gaps(actor, first, last)

    def merge(self, other: VersionVector) -> Self:
        """Add all dots of `other` and return this vector."""
        self._require_mutable()
        prefix = self._prefix
        for actor, last in other._prefix.items():
            if actor in self._beyond:
                self._add_among_gaps(actor, 1, last)
            elif last > prefix.get(actor, 0):
                prefix[actor] = last
        for actor, beyond in other._beyond.items():
            last = prefix.get(actor, 0)
            if len(beyond) == 1 and beyond[0][0] <= last + 1 and actor not in self._beyond:
                prefix[actor] = max(last, beyond[0][1])  # the run extends the prefix, as in most deltas
            elif len(beyond) <= _RUNS_ADDED_SINGLY_MAX:
                for run in beyond:
                    self._add_among_gaps(actor, *run)
            else:
                self._replace(actor, [*self.runs(actor), *beyond])
        return self

    sync = merge

    def rename(self, actor: str, to: str, by: int) -> None:
        """Replace each dot (actor, n) with (to, n + by)."""
        self._require_mutable()
        actor, to = actor_id(actor), actor_id(to)
        moved = [(first + by, last + by) for first, last in self.runs(actor)]
        self._replace(actor, [])
        self._replace(to, [*self.runs(to), *moved])

    def missing(self, other: VersionVector) -> VersionVector:
        """Return the dots that `other` has and this vector lacks."""
        return other.minus(self)

    def minus(self, other: VersionVector) -> VersionVector:
        """Return the dots that this vector has and `other` lacks."""
        return self._combined(other, run_sets.difference)

    def meet(self, other: VersionVector) -> VersionVector:
        """Return the intersection of both vectors."""
        return self._combined(other, run_sets.intersection)

    def without(self, dots: Iterable[Dot]) -> VersionVector:
        """Return a copy without the given dots."""
        return self.minus(VersionVector.of(dots))

    def covers(self, other: VersionVector) -> bool:
        """Return whether this vector contains all dots of `other`."""
        prefix, beyond = self._prefix, self._beyond
        if not other._beyond and not beyond:
            return all(prefix.get(actor, 0) >= last for actor, last in other._prefix.items())
        return all(self._covers_run(actor, *run) for actor in other.actors for run in other.runs(actor))

    def exceptions(self) -> list[Dot]:
        """Return the missing dots below each actor's highest, sorted."""
        gaps = self.missing_ranges()
        return [(actor, number) for actor in gaps for first, last in gaps[actor] for number in range(first, last + 1)]

    def missing_ranges(self) -> dict[str, Runs]:
        """Return the result of `exceptions` as runs per actor."""
        return {
            actor: run_sets.difference([(1, self.highest(actor))], self.runs(actor)) for actor in sorted(self._beyond)
        }

    def runs(self, actor: str) -> Runs:
        """Return the actor's dots as sorted, inclusive runs (first, last)."""
        actor = _actor_as_str(actor)
        last = self._prefix.get(actor, 0)
        beyond = self._beyond.get(actor, [])
        return [(1, last), *beyond] if last else [*beyond]

    def prefix(self, actor: str) -> int:
        """Return the highest n such that the actor's dots 1..n are all present."""
        return self._prefix.get(_actor_as_str(actor), 0)

    def highest(self, actor: str) -> int:
        """Return the number of the actor's highest dot, or 0 if it has none."""
        actor = _actor_as_str(actor)
        beyond = self._beyond.get(actor)
        return beyond[-1][1] if beyond else self._prefix.get(actor, 0)

    @property
    def prefixes(self) -> Mapping[str, int]:
        """A live view that maps each actor to its `prefix`. Dots after a gap are not included."""
        return self._prefix

    @property
    def actors(self) -> list[str]:
        """The sorted ids of the actors that have dots."""
        return sorted(self._prefix.keys() | self._beyond.keys()) if self._beyond else sorted(self._prefix)

    @property
    def has_gaps(self) -> bool:
        """Whether any dot is missing below an actor's highest."""
        return bool(self._beyond)

    @property
    def gap_count(self) -> int:
        """The number of gaps, which equals the number of runs after the prefixes."""
        return sum(map(len, self._beyond.values()))

    def dots(self) -> Iterator[Dot]:
        """Yield every dot in sorted order. For large vectors, `runs` is more compact."""
        for actor in self.actors:
            for first, last in self.runs(actor):
                for number in range(first, last + 1):
                    yield actor, number

    def to_clock(self) -> VectorClock:
        """Return the prefixes as a VectorClock. Dots after a gap are omitted, so it includes no unobserved event."""
        return VectorClock(self._prefix)

    def copy(self) -> VersionVector:
        """Return an independent, mutable copy."""
        clone = VersionVector()
        clone._prefix.update(self._prefix)
        clone._beyond.update({actor: [*beyond] for actor, beyond in self._beyond.items()})
        return clone

    @staticmethod
    def of_runs(runs: Iterable[tuple[str, int, int]]) -> VersionVector:
        """Create a vector from inclusive runs (actor, first, last)."""
        by_actor: dict[str, Runs] = {}
        for actor, first, last in runs:
            by_actor.setdefault(actor if type(actor) is str else actor_id(actor), []).append((first, last))
        result = VersionVector()
        for actor, found in by_actor.items():
            result._replace(actor, found)
        return result

    @staticmethod
    def of(dots: Iterable[Dot]) -> VersionVector:
        """Create a vector that contains exactly these dots."""
        return VersionVector.of_runs((actor, number, number) for actor, number in several("dots", dots))

    def body(self) -> list[Any]:
        """Return the canonical serializable form: sorted pairs of actor and [first, last, first, last, ...]."""
        return [[actor, [number for run in self.runs(actor) for number in run]] for actor in self.actors]

    @classmethod
    def from_body(cls, body: Any) -> Self:
        """Create a vector from the result of `body`."""
        result = cls()
        for actor, flat in body:
            if type(flat) is not list or not flat or len(flat) % 2:
                raise InvalidArgument(f"runs of actor {actor!r}: expected pairs of first and last, found {flat!r}")
            for first, last in zip(flat[::2], flat[1::2]):
                result.add_run(actor, first, last)
        return result

    def _to_body(self, carrier: Carrier) -> Any:
        return self.body()

    @classmethod
    def _from_body(cls, body: Any, carrier: Carrier) -> Self:
        return cls.from_body(body)

    def __contains__(self, dot: Dot) -> bool:
        actor, number = dot
        actor = _actor_as_str(actor)
        if number <= self._prefix.get(actor, 0):
            return number > 0
        beyond = self._beyond.get(actor)
        return beyond is not None and run_sets.contains(beyond, number)

    def __len__(self) -> int:
        """Return the number of dots."""
        dot_count = sum(self._prefix.values())
        for beyond in self._beyond.values():
            for first, last in beyond:
                dot_count += last - first + 1
        return dot_count

    def __bool__(self) -> bool:
        return bool(self._prefix or self._beyond)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, VersionVector) and self._prefix == other._prefix and self._beyond == other._beyond

    __ge__ = covers

    def __hash__(self) -> int:
        self._is_frozen = True
        return hash(self.to_bytes())

    def __repr__(self) -> str:
        seen = ", ".join(
            f"{actor}: "
            + "+".join(f"{first}..{last}" if first < last else str(first) for first, last in self.runs(actor))
            for actor in self.actors
        )
        return f"VersionVector({seen})"

    def _combined(self, other: VersionVector, operation: Callable[[Runs, Runs], Runs]) -> VersionVector:
        result = VersionVector()
        for actor in self._prefix.keys() | self._beyond.keys():
            result._replace(actor, operation(self.runs(actor), other.runs(actor)))
        return result

    def _covers_run(self, actor: str, first: int, last: int) -> bool:
        return last <= self._prefix.get(actor, 0) or run_sets.covers(self._beyond.get(actor, []), first, last)

    def _add_among_gaps(self, actor: str, first: int, last: int) -> None:
        """Add a run without visiting the actor's other runs."""
        prefix = self._prefix.get(actor, 0)
        if last > prefix:
            beyond = self._beyond.setdefault(actor, [])
            run_sets.add(beyond, first, last)
            if beyond[0][0] <= prefix + 1:
                self._prefix[actor] = beyond.pop(0)[1]
                if not beyond:
                    del self._beyond[actor]

    def _replace(self, actor: str, found: Runs) -> None:
        """Replace all dots of `actor` with the runs `found`."""
        merged = run_sets.normalised(found) if len(found) > 1 else [*found]
        self._prefix.pop(actor, None)
        self._beyond.pop(actor, None)
        if merged and merged[0][0] == 1:
            self._prefix[actor] = merged.pop(0)[1]
        if merged:
            self._beyond[actor] = merged


def _actor_as_str(actor: str | int) -> str:
    """Convert an integer actor id to the equivalent str."""
    if type(actor) is str:
        return actor
    number = as_whole_number(actor)
    return actor if number is None else str(number)  # type: ignore[return-value]  # an invalid id matches nothing
