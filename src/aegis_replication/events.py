"""What `events()` of a Database, a RaftNode or a Node tells a program about the node inside it."""

import msgspec

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term


class NodeEvent(msgspec.Struct, frozen=True, gc=False, tag=True):
    """The base of all events: something changed on a node, as this node sees it. Others may know more by then."""


class LeadershipGained(NodeEvent, frozen=True, gc=False):
    """This node was elected leader. Reads wait until it has committed a first entry of its term."""

    group: GroupId
    term: Term


class LeadershipLost(NodeEvent, frozen=True, gc=False):
    """This node doesn't lead any more. Another one may have led for a while already."""

    group: GroupId
    term: Term  # in which it led
    why: str


class LeaderChanged(NodeEvent, frozen=True, gc=False):
    """This node follows another leader, leads itself, or knows no leader for now."""

    group: GroupId
    term: Term
    leader: NodeId | None  # None: it knows none


class MembersChanged(NodeEvent, frozen=True, gc=False):
    """Other nodes are the members from now on.

    A change is in force as soon as it is in this node's log, committed or not (thesis §4.1). If it is taken back before
    it was committed, another event names the former members.
    """

    group: GroupId
    index: LogIndex  # of the log entry that holds it
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    leaving: tuple[NodeId, ...]  # voters only until the change that goes on is over


class SnapshotMade(NodeEvent, frozen=True, gc=False):
    """This node has written a snapshot of its state up to entry `index` to disk. The log before may be deleted."""

    group: GroupId
    term: Term
    index: LogIndex
    size_bytes: int


class SnapshotInstalled(NodeEvent, frozen=True, gc=False):
    """This node was too far behind for the log, and got a snapshot: the state of the node `source` at entry `index`."""

    group: GroupId
    term: Term
    index: LogIndex
    size_bytes: int
    source: NodeId


class StatesDiffer(NodeEvent, frozen=True, gc=False):
    """The replicas `nodes` hold another state than most others; or all of them differ, if no majority agrees.

    All have carried out the same commands. So a command depends on more than the state and its arguments, or a disk or
    memory has changed data. `aegis status` says what to do.
    """

    group: GroupId
    index: LogIndex  # of the entry after which their states were compared
    nodes: tuple[NodeId, ...]


class StatesAgree(NodeEvent, frozen=True, gc=False):
    """All replicas hold the same state again, or those that differed were removed."""

    group: GroupId


class DiskFilled(NodeEvent, frozen=True, gc=False):
    """This node's disk is full. It refuses writes of clients; reads and elections go on."""

    why: str


class DiskHasRoom(NodeEvent, frozen=True, gc=False):
    """This node's disk has room again, and writes go on."""


class ClockLeapt(NodeEvent, frozen=True, gc=False):
    """Somebody set this machine's clock by more than a second.

    The time that commands see, `clock_ms`, goes on without the leap. If the clock stays so for a minute, `clock_ms`
    follows it, and a second event says so.
    """

    leap_ms: int  # negative: the clock was set back
    is_followed: bool  # whether `clock_ms` follows the clock from now on


class Drained(NodeEvent, frozen=True, gc=False):
    """This node was asked to hand over its leadership, as before it is stopped."""

    is_done: bool  # whether another node leads now, or it didn't lead


class EventsMissed(NodeEvent, frozen=True, gc=False):
    """The reader of the events was too slow: `count` events were dropped, which came before the next one."""

    count: int
