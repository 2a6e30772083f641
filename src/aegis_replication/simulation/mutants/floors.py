"""Mutants of the floor, which reveals a voter that runs on an old copy of its directory."""

from typing import Any

from aegis_replication._core.consensus import candidate, voting
from aegis_replication._core.consensus.floor import FloorRaiser
from aegis_replication._core.consensus.quorum import Ballot
from aegis_replication.log import EntryId
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead

bugs = MutantGroup(scenario="old-copy")

bugs.add(
    "old_copy_elects",
    "the vote of a log that ends below the floor counts like any other",
    instead(voting, "check_floor", lambda state, candidate, floor: False),
)


@bugs.instead(candidate, "is_conclusive")
def old_copy_blocks_all_voters(voters: Any, outgoing: Any, votes: dict[str, Ballot]) -> bool:
    """A vote below the floor doesn't count even if all voters agree."""
    return 2 * sum(ballot is Ballot.GRANTED for ballot in votes.values()) > len(voters)


@bugs.instead(FloorRaiser, "_held_by_all")
def floor_of_majority(raiser: FloorRaiser) -> EntryId:
    """The floor rises to the commit index, although a voter lags."""
    log = raiser._state.log
    return EntryId(log.term_at(log.committed) or 0, log.committed)
