"""The output of one replica, which the host collects in batches."""

import msgspec

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term
from aegis_replication._core.consensus.messages import InstallSnapshot, Message, SnapshotReply
from aegis_replication.log import Entry, LogWrite


class RoleChanged(msgspec.Struct, frozen=True, gc=False):
    """A change of role, term or leader, or another notification in `why`. The host logs it as one line."""

    group: GroupId
    term: Term
    role: str  # "follower", "pre-candidate", "candidate", "leader"
    leader: NodeId | None
    why: str
    is_alarming: bool = False  # an operator should look at it


class Output(msgspec.Struct):
    """The output of one turn. The replica starts a new one when the host collects it.

    All messages may be sent immediately, because those that depend on a write were held until it was durable.
    """

    messages: list[tuple[NodeId, Message]] = []
    write: LogWrite | None = None  # to be made durable, then Raft.on_persisted(write.number)
    committed: list[Entry] = []  # the next entries to apply, in order: committed and durable here; never twice
    reads: list[tuple[int, LogIndex]] = []  # confirmed read tickets: serve once applied >= index
    # Followers that need the newest snapshot, or whose transfer stands still: named once per need.
    snapshot_targets: list[NodeId] = []
    # Members whose own snapshot is damaged, and how far the one must reach that they are sent: named again and again.
    state_requests: list[tuple[NodeId, LogIndex]] = []
    received_chunks: list[tuple[NodeId, InstallSnapshot]] = []  # of a leader's snapshot: have them stored
    chunk_replies: list[tuple[NodeId, SnapshotReply]] = []  # followers that took a chunk and want the next one
    changes: list[RoleChanged] = []  # of role, term or leader: one log line each
    # As `reads`, with the end of the lease: serve before that time by this node's clock, or ask a majority.
    leased_reads: list[tuple[int, LogIndex, float]] = []
    lost_reads: list[int] = []  # tickets that will never be confirmed: whoever waits must ask again

    def __bool__(self) -> bool:
        """Return whether the output contains any work for the host."""
        return any(msgspec.structs.astuple(self))
