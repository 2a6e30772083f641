"""Quorum arithmetic (Raft §5.3; joint consensus: thesis §4.3)."""

from collections.abc import Collection, Mapping
from enum import IntEnum
from itertools import repeat
from typing import Final

from aegis_replication._base.ids import LogIndex, NodeId

NO_LIMIT: Final = 2**63
"""The index that an empty half of a configuration holds, so that it never holds back the other half."""

_ZEROS: Final = repeat(0)


class Ballot(IntEnum):
    """A voter's answer to a candidate, in the order of its weight. Only a refusal is false."""

    REFUSED = 0
    BELOW_FLOOR = 1  # granted by a voter that has lost entries, see `floor`
    GRANTED = 2


def majority(voter_count: int) -> int:
    """Return the size of a majority of `voter_count` voters."""
    return voter_count // 2 + 1


def committed(voters: Collection[NodeId], matches: Mapping[NodeId, LogIndex]) -> LogIndex:
    """Return the highest index or round that a majority of `voters` has reached; NO_LIMIT if there are no voters.

    Only voters are looked up, so acknowledgements from learners and non-members never count.
    """
    if not voters:
        return NO_LIMIT
    held = [*map(matches.get, voters, _ZEROS)]
    held.sort()
    return held[-1 - len(held) // 2]  # as many as a majority hold at least this: majority(n) - 1 is n // 2


def jointly_committed(
    voters: Collection[NodeId], outgoing: Collection[NodeId], matches: Mapping[NodeId, LogIndex]
) -> LogIndex:
    """Return the highest index that a majority of each half of a joint configuration has reached."""
    if not outgoing:
        return committed(voters, matches)
    return min(committed(voters, matches), committed(outgoing, matches))


def has_majority(voters: Collection[NodeId], supporters: Collection[NodeId]) -> bool:
    """Whether more than half of `voters` are among `supporters`. True without voters."""
    return not voters or sum(voter in supporters for voter in voters) >= majority(len(voters))


def is_supported(voters: Collection[NodeId], outgoing: Collection[NodeId], supporters: Collection[NodeId]) -> bool:
    """Return whether the supporters are a majority of each half of a joint configuration."""
    return has_majority(voters, supporters) and has_majority(outgoing, supporters)


def is_conclusive(voters: Collection[NodeId], outgoing: Collection[NodeId], votes: Mapping[NodeId, Ballot]) -> bool:
    """Return whether a majority of `votes` proves that no voter has a committed entry that the candidate lacks.

    A voter below the floor may have forgotten such an entry, so it counts only if all voters have granted their votes.
    Refusing it even then would protect nothing, and would leave two voters without a leader for ever.
    """
    doubtful = {voter for voter, ballot in votes.items() if ballot is Ballot.BELOW_FLOOR}
    granted = {voter for voter, ballot in votes.items() if ballot}
    return not doubtful or granted >= {*voters, *outgoing} or is_supported(voters, outgoing, granted - doubtful)


def election_outcome(
    voters: Collection[NodeId], outgoing: Collection[NodeId], votes: Mapping[NodeId, bool | Ballot]
) -> bool | None:
    """Return True if a majority of each half granted its vote, False if that is no longer possible, else None."""
    granted = {voter for voter, is_granted in votes.items() if is_granted}
    if is_supported(voters, outgoing, granted):
        return True
    possible = granted.union(voter for voter in (*voters, *outgoing) if voter not in votes)
    return None if is_supported(voters, outgoing, possible) else False
