"""The names of the four roles, and the request to change from one to another."""

from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.quorum import Ballot

FOLLOWER: Final = "follower"
PRE_CANDIDATE: Final = "pre-candidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"


class Transition(msgspec.Struct, frozen=True):
    """A handler's request to change the replica's role. Only `Raft._change_role` performs it."""

    role: str
    why: str
    leader: NodeId | None = None
    force: bool = False  # of a candidate: the leader itself asked for it
    redeliver: bool = False  # hand the message that caused this to the new role too
    ballots: dict[NodeId, Ballot] | None = None  # of a candidacy that has timed out in the current term


def to_follower(leader: NodeId | None, why: str, *, redeliver: bool = False) -> Transition:
    """Return the transition to a follower of `leader`, which may be unknown."""
    return Transition(FOLLOWER, why, leader=leader, redeliver=redeliver)
