"""Renaming of retired actors' dots to one shared actor, which bounds the size of causal contexts.

Once a stable cut contains all dots of an actor, every replica renames (actor, n) to (RETIRED, base + n). Bases are
assigned in order of retirement. The mapping is one-to-one, so renaming commutes with join.
"""

from collections.abc import Iterable
from itertools import pairwise
from typing import Any, Final

import msgspec

from aegis_replication.errors import ActorReused, InvalidArgument
from aegis_replication.vector_clock import Dot, VersionVector
from aegis_replication.vector_clock.codec import actor_id, count

RETIRED: Final = "(retired)"
"""The actor id reserved for the dots of retired actors."""


class Retired(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A retirement record: the actor's dots 1 to `dot_count` were renamed to (RETIRED, base + 1) onwards."""

    actor: str
    base: int
    dot_count: int

    @property
    def after(self) -> int:
        """The base of the next retirement."""
        return self.base + self.dot_count


class Renaming:
    """A mapping from the dots of retired actors to their new dots."""

    __slots__ = ("_retired_by_actor",)

    def __init__(self, retired: Iterable[Retired]) -> None:
        self._retired_by_actor = {each.actor: each for each in retired}

    def __contains__(self, actor: str) -> bool:
        return actor in self._retired_by_actor

    def __bool__(self) -> bool:
        return bool(self._retired_by_actor)

    def dot(self, dot: Dot) -> Dot:
        """Return the renamed dot. Raises ActorReused if the actor wrote it after being retired."""
        found = self._retired_by_actor.get(dot[0])
        return dot if found is None else (RETIRED, found.base + _checked_dot_number(found, dot[1]))

    def run(self, run: tuple[str, int, int]) -> tuple[str, int, int]:
        """Return the renamed run (actor, first, last)."""
        actor, first, last = run
        found = self._retired_by_actor.get(actor)
        return run if found is None else (RETIRED, found.base + first, found.base + _checked_dot_number(found, last))

    def context(self, context: VersionVector) -> VersionVector:
        """Return the renamed context, or `context` itself if no dot is affected."""
        if not any(context.highest(actor) for actor in self._retired_by_actor):
            return context
        return VersionVector.of_runs(
            self.run((actor, first, last)) for actor in context.actors for first, last in context.runs(actor)
        )

    def in_place(self, context: VersionVector) -> None:
        """Rename a context in place, since a map shares that object with its nested objects."""
        for actor, each in self._retired_by_actor.items():
            if highest := context.highest(actor):
                _checked_dot_number(each, highest)
                context.rename(actor, RETIRED, each.base)


def named(actor: str | int | None, retired: Iterable[Retired] = ()) -> str | None:
    """Validate a replica's actor id. Raises InvalidArgument if it is invalid, or ActorReused if it was retired."""
    if actor is None:
        return None
    name = actor_id(actor)
    if name == RETIRED:
        raise InvalidArgument(f"{RETIRED!r} is reserved for retired actors: give the replica another actor id")
    for each in retired:
        if each.actor == name:
            raise ActorReused(name, each.dot_count, "it was retired")
    return name


def read_retired(plain: Any) -> tuple[Retired, ...]:
    """Validate decoded retirement records. Raises InvalidArgument unless they are contiguous and distinct."""
    retired = tuple(Retired(actor_id(actor), count(base), count(dots, least=1)) for actor, base, dots in plain)
    for one, other in pairwise(retired):
        if one.after != other.base:
            raise InvalidArgument(f"retirements {one} and {other} are not contiguous")
    if len({each.actor for each in retired}) < len(retired):
        raise InvalidArgument("an actor is retired twice")
    return retired


def _checked_dot_number(retired: Retired, number: int) -> int:
    if number > retired.dot_count:
        raise ActorReused(retired.actor, number, f"it has written since it was retired at its dot {retired.dot_count}")
    return number
