"""Joining states that have applied different numbers of actor retirements.

A state's *level* is the number of RETIRED dots in its stable cut. It grows with each retirement, in the same order on
all replicas. Before a join, the state with the lower level is renamed. A state therefore keeps its recent retirement
records until a later cut shows that every replica has applied them. Older states are then rejected; all replicas
already have their content.
"""

from collections.abc import Iterable

from aegis_replication._base.arguments import several
from aegis_replication.crdt import kernel
from aegis_replication.crdt.encoding import Parts
from aegis_replication.crdt.kernel import CausalContext, Kind
from aegis_replication.crdt.renaming import RETIRED, Renaming, Retired
from aegis_replication.errors import BehindStableCut, InvalidArgument, MergeMismatch
from aegis_replication.vector_clock.codec import actor_id


def level(stable: CausalContext) -> int:
    """Return the number of retired dots in a stable cut."""
    return stable.highest(RETIRED)


def renaming_from(low: int, retired: tuple[Retired, ...], whose: str) -> Renaming:
    """Return the renaming from level `low` to the level after `retired`.

    Raises BehindStableCut if the required records have been discarded.
    """
    if not retired or low < retired[0].base:
        raise BehindStableCut(
            f"{whose} predates actor retirements whose records were discarded, and contains nothing new. Recreate a "
            "replica that has only this state from a copy of another"
        )
    return Renaming(each for each in retired if each.base >= low)


def raised(kind: type[Kind], parts: Parts, to: Parts, whose: str) -> Parts:
    """Return `parts` renamed to the level of `to`, if its own level is lower. The arguments are not mutated."""
    if to.retired and parts.retired:
        require_one_history(to.retired, parts.retired)
    if level(parts.stable) >= level(to.stable):
        return parts
    if not parts.context:  # nothing to rename but the cut, which the later one includes
        return parts._replace(stable=to.stable, retired=to.retired)
    renaming = renaming_from(level(parts.stable), to.retired, whose)
    store = kernel.renamed(kind, parts.store, renaming)
    context, stable = renaming.context(parts.context), renaming.context(parts.stable)
    return Parts(parts.settings, store, context, stable, to.retired)


def require_one_history(one: Iterable[Retired], other: Iterable[Retired]) -> None:
    """Raise MergeMismatch if two retirement histories conflict."""
    at_base = {each.base: each for each in one}
    for each in other:
        if at_base.get(each.base, each) != each:
            raise MergeMismatch(
                f"this replica retired {at_base[each.base].actor!r} where the other retired {each.actor!r}: retire "
                "the same actors at the same cut on every replica"
            )


def retirements(
    actors: Iterable[str], cut: CausalContext, context: CausalContext, own: str | None
) -> tuple[Retired, ...]:
    """Return new retirement records, sorted by actor id and omitting actors without dots.

    Raises InvalidArgument if an actor can't be retired at this cut.
    """
    result: list[Retired] = []
    base = level(cut)
    for actor in sorted(set(map(actor_id, several("retired", actors)))):
        if actor in (own, RETIRED):
            raise InvalidArgument(f"{actor!r} can't be retired here: it is reserved, or is this replica's own actor id")
        if context.runs(actor) != cut.runs(actor) or cut.highest(actor) != cut.prefix(actor):
            raise InvalidArgument(
                f"actor {actor!r} can't be retired at this cut, which has {cut.runs(actor)} of its dots, while this "
                f"replica has seen {context.runs(actor)}: use a cut that includes all of them"
            )
        if dot_count := cut.highest(actor):
            result.append(Retired(actor, base, dot_count))
            base += dot_count
    return tuple(result)
