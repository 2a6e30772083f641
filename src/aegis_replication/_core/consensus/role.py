"""The base class of the four roles, each with a deadline and a table of message handlers."""

from collections.abc import Callable
from typing import Any, ClassVar

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus import voting
from aegis_replication._core.consensus.messages import RequestVote
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.consensus.transition import Transition
from aegis_replication.log import EntryId

Handler = Callable[[Any, NodeId, Any], Transition | None]
"""Answers one type of message: gets the role, who sent the message, and the message."""


class Role:
    """One role of one replica in one term. Each role change creates a new object."""

    name: ClassVar[str]
    handlers: ClassVar[dict[type, Handler]]  # by type of message

    def __init__(self, state: ReplicaState, transition: Transition) -> None:
        self.state = state
        # When on_deadline is due.
        self.deadline_ms = state.draw_election_deadline()

    def enter(self, transition: Transition) -> Transition | None:
        """Perform the role's initial actions. Called once, after the replica has switched to it."""
        return None

    def leave(self) -> str:
        """Abandon the role's unfinished work, and return a description of it for the log."""
        return ""

    def on_deadline(self) -> Transition | None:
        """Handle the expiry of `deadline_ms`."""
        return None

    def on_persisted(self) -> None:
        """React to more of the log becoming durable."""

    def commit_if_held(self, entry: EntryId) -> Transition | None:
        """Commit up to `entry`, which a peer knows to be committed, if this log holds it."""
        if self.state.log.term_at(entry.index) == entry.term:
            self.state.log.commit_to(entry.index)
        return None

    def on_peer_disconnected(self, peer: NodeId) -> Transition | None:
        """React to the end of the connection to `peer`."""
        return None

    def on_refused(self) -> None:
        """React to a peer that has refused this node's connection."""

    def has_fresh_leader(self) -> bool:
        """Return whether a leader was heard within the minimum election timeout, so that no election is needed (§6)."""
        return False

    def on_member_behind(self, peer: NodeId) -> None:
        """React to a member that requests compacted entries. A leader sends it a snapshot."""

    def on_request_vote(self, source: NodeId, message: RequestVote) -> Transition | None:
        """Answer a candidate (§5.2)."""
        if message.pre:
            voting.answer_pre_vote(self.state, source, message, is_leader_fresh=self.has_fresh_leader())
        else:
            voting.answer_vote(self.state, source, message)
        return None
