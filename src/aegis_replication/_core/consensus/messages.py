"""The messages between the replicas of a group (Raft Figure 2, RequestVote, AppendEntries; §7 InstallSnapshot).

A message never names its sender: who sent it is known from the connection it came by.
"""

from typing import ClassVar, NamedTuple, TypeAlias

import msgspec

from aegis_replication._base.ids import LogIndex, NodeId, Term
from aegis_replication.log import NOTHING, Entry, EntryId, SnapshotMeta


class RequestVote(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A candidate's request for a vote (§5.2) or, with `pre`, for a pre-vote (thesis §9.6)."""

    term: Term  # the term of the election; a pre-vote names the next one without entering it
    last: EntryId  # the candidate's last entry
    pre: bool = False
    force: bool = False  # the leader itself asked for this election (TimeoutNow): freshness of the leader doesn't count


class VoteReply(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The reply to RequestVote."""

    term: Term  # granted pre-vote: the term asked for; else the voter's own term
    granted: bool
    pre: bool = False


class AppendEntries(msgspec.Struct, frozen=True):
    """A leader's entries that follow `previous`. Without entries, the message is a heartbeat (§5.2, §5.3)."""

    term: Term
    previous: EntryId
    commit: LogIndex
    round: int  # rises with every broadcast that asks "am I still your leader?"; acks of it confirm reads (thesis §6.4)
    entries: tuple[Entry, ...] = ()


class AppendReply(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The reply to AppendEntries.

    The reply always confirms contact with the leader (term, round). It may also contain an acknowledgement (`matched`,
    which means that the entries are durable) or a rejection with a hint.
    """

    term: Term
    round: int  # the highest round of this term that the follower has seen
    matched: LogIndex = 0  # last index that the request covered and this disk holds; 0 says nothing
    refused: LogIndex = 0  # index of the `previous` that didn't match (0: nothing was refused)
    hint: EntryId = NOTHING  # with `refused`: the last entry here that could match, see ReplicatedLog.last_at_most


class InstallSnapshot(msgspec.Struct, frozen=True, array_like=True):
    """One chunk of a snapshot, for a follower that needs entries which the leader has compacted (§7)."""

    term: Term
    meta: SnapshotMeta
    offset: int  # of `data` in the snapshot's bytes
    total_bytes: int  # of the whole snapshot
    data: bytes


class SnapshotReply(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The reply to InstallSnapshot: the next byte offset to send, or that the state up to `installed` is durable."""

    term: Term
    snapshot: EntryId
    next_offset: int = 0
    installed: LogIndex = 0  # > 0: this follower's log now starts at or holds this index; nothing more is wanted


class TimeoutNow(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Tells the target of a leadership transfer to start an election now (thesis §3.10).

    A target that cannot lead sends the message back.
    """

    term: Term


class ReadIndex(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A follower's question to its leader: the entry that it must have applied to answer reads now (thesis §6.4)."""

    term: Term
    number: int  # never used twice, not even after a restart: a late answer must not serve a newer read


class ReadIndexReply(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The answer to ReadIndex, once a round of contact has confirmed the leader."""

    term: Term
    number: int
    index: LogIndex


class Loss(NamedTuple):
    """What a damaged disk lacks: an entry, or the machine's state after that entry.

    On the wire both are a term and an index. A negated term says that the state is meant.
    """

    signed_term: int
    index: LogIndex  # type: ignore[assignment]  # an entry's index, not tuple.index

    @classmethod
    def of_entry(cls, entry: EntryId) -> "Loss":
        """The loss of `entry` itself."""
        return cls(entry.term, entry.index)

    @classmethod
    def of_state(cls, entry: EntryId) -> "Loss":
        """The loss of the state after `entry`: a snapshot at it or later will do. The entry is committed, then."""
        return cls(-entry.term, entry.index)

    @property
    def is_state(self) -> bool:
        """Whether the state is lost, and not the entry."""
        return self.signed_term < 0

    @property
    def entry(self) -> EntryId:
        """The entry that is lost, or whose state is."""
        return EntryId(abs(self.signed_term), self.index)


class EntriesWanted(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The request of a replica whose disk is damaged, for what it has lost (FAST'18, §3.4). It is of no term."""

    term: ClassVar[Term] = 0

    wanted: tuple[Loss, ...]


class EntryFound(msgspec.Struct, frozen=True):
    """One of the entries that were asked for."""

    term: ClassVar[Term] = 0

    entry: Entry


class EntriesLacked(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The part of what was asked for that the sender doesn't hold, or not whole either."""

    term: ClassVar[Term] = 0

    wanted: tuple[Loss, ...]


class StateWanted(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A leader's request for a digest of the state after entry `index` (0: for none). It tells which replicas differ.

    It is of no term, like the messages of a repair.
    """

    term: ClassVar[Term] = 0

    index: LogIndex
    differing: tuple[tuple[NodeId, LogIndex], ...] = ()  # who, and at which entry that was seen


class StateDigest(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The answer to StateWanted; without a digest if the replica has gone past that entry, or isn't whole."""

    term: ClassVar[Term] = 0

    index: LogIndex
    format: int  # only digests of one format can be compared
    digest: bytes = b""
    initial_values: dict[str, tuple[int, int]] = {}  # of users' classes; earlier releases neither send nor read them


RepairMessage: TypeAlias = EntriesWanted | EntryFound | EntriesLacked
ComparisonMessage: TypeAlias = StateWanted | StateDigest
Message: TypeAlias = (
    RequestVote
    | VoteReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
    | EntriesWanted
    | EntryFound
    | EntriesLacked
    | StateWanted
    | StateDigest
)
