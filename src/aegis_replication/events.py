"""The events that `events()` of a Database, RaftNode or Node yields about the local node."""

import msgspec

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term


class NodeEvent(msgspec.Struct, frozen=True, gc=False, tag=True):
    """The base of all events. An event reflects the local node's view, which may be stale."""


class LeadershipGained(NodeEvent, frozen=True, gc=False):
    """This node was elected leader. Reads wait until it has committed a first entry of its term."""

    group: GroupId
    term: Term


class LeadershipLost(NodeEvent, frozen=True, gc=False):
    """This node is no longer the leader. Its successor may have been elected some time ago."""

    group: GroupId
    term: Term  # in which it led
    why: str


class LeaderChanged(NodeEvent, frozen=True, gc=False):
    """The leader known to this node has changed: to another node, to itself, or to none."""

    group: GroupId
    term: Term
    leader: NodeId | None  # None: it knows none


class MembersChanged(NodeEvent, frozen=True, gc=False):
    """The group's membership has changed.

    A change takes effect as soon as it is in this node's log, committed or not (thesis §4.1). If the uncommitted entry
    is truncated, another event reports the previous members.
    """

    group: GroupId
    index: LogIndex  # of the log entry that holds it
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    leaving: tuple[NodeId, ...]  # voters that the pending change removes


class SnapshotMade(NodeEvent, frozen=True, gc=False):
    """This node has written a snapshot of its state up to entry `index`. Earlier log entries may be deleted."""

    group: GroupId
    term: Term
    index: LogIndex
    size_bytes: int


class SnapshotInstalled(NodeEvent, frozen=True, gc=False):
    """This node was too far behind the leader's log, and installed the snapshot of node `source` at entry `index`."""

    group: GroupId
    term: Term
    index: LogIndex
    size_bytes: int
    source: NodeId


class StatesDiffer(NodeEvent, frozen=True, gc=False):
    """The replicas `nodes` have diverged from the majority. If no majority agrees, all replicas are listed.

    All replicas applied the same commands, so either data was corrupted on disk or in memory, or a handler of your own
    machine is nondeterministic. `aegis status` says what to do.
    """

    group: GroupId
    index: LogIndex  # of the entry after which their states were compared
    nodes: tuple[NodeId, ...]


class StatesAgree(NodeEvent, frozen=True, gc=False):
    """All replicas hold the same state again, or those that differed were removed."""

    group: GroupId


class DiskFilled(NodeEvent, frozen=True, gc=False):
    """This node's disk is full. It rejects client writes; reads and elections continue."""

    why: str


class DiskHasRoom(NodeEvent, frozen=True, gc=False):
    """This node's disk has free space again, and writes resume."""


class ClockLeapt(NodeEvent, frozen=True, gc=False):
    """This machine's wall clock jumped by more than a second.

    The time that commands see, `clock_ms`, ignores the jump at first. If the offset persists for a minute, `clock_ms`
    adopts it, and a second event reports that.
    """

    leap_ms: int  # negative: the clock was set back
    is_followed: bool  # whether `clock_ms` follows the clock from now on


class Drained(NodeEvent, frozen=True, gc=False):
    """This node was asked to transfer its leadership, for example before a shutdown."""

    is_done: bool  # whether another node leads now, or it didn't lead


class EventsMissed(NodeEvent, frozen=True, gc=False):
    """The consumer was too slow, and `count` events were dropped at this point of the stream."""

    count: int
