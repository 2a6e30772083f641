"""The configuration and result types of `Cluster`."""

from enum import StrEnum

import msgspec

from aegis_replication._base.arguments import as_real_number, as_whole_number
from aegis_replication._base.ids import NodeId
from aegis_replication.errors import InvalidArgument
from aegis_replication.shard.planning import NodeState


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and intervals of a Cluster object. They don't affect the nodes."""

    max_nodes: int = 100  # `add` refuses more
    heartbeat_interval: float = 1.0  # polling interval of `changes`, in seconds
    failure_timeout: float = 5.0  # seconds of silence after which a node counts as down
    request_timeout: float = 1.0  # timeout of a status request, in seconds

    def __post_init__(self) -> None:
        for name in ("heartbeat_interval", "failure_timeout", "request_timeout"):
            seconds = as_real_number(getattr(self, name))
            if seconds is None or not seconds > 0:
                raise InvalidArgument(f"{name} = {getattr(self, name)!r}: give a number of seconds above 0")
        if (as_whole_number(self.max_nodes) or 0) < 1:
            raise InvalidArgument(f"max_nodes = {self.max_nodes!r}: give a whole number, 1 or more")


class NodeStatus(StrEnum):
    """The health status of a node."""

    STARTING = "starting"  # it catches up with the log
    HEALTHY = "healthy"
    SUSPECT = "suspect"  # reports a problem, or was briefly unresponsive
    DOWN = "down"  # silent for longer than the failure timeout
    LEAVING = "leaving"  # a member until the change that removes it is over


class ClusterState(StrEnum):
    """The overall health of a cluster."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"  # accepts writes, but a node has a problem or a shard is under-replicated
    NO_QUORUM = "no_quorum"  # the cluster, its catalog or a shard has no leader: no writes or current reads there


class NodeHealth(msgspec.Struct, frozen=True):
    """A node's problems and replication lag."""

    lacks: tuple[str, ...] = ()  # one sentence for each thing that is wrong, with what to do
    lag_entries: int = 0  # log entries that the node is missing
    silent_seconds: float | None = None  # since the last contact with the current leader; None: never

    @property
    def is_healthy(self) -> bool:
        """Whether the node has no problems."""
        return not self.lacks


class NodeInfo(msgspec.Struct, frozen=True):
    """One member of the cluster."""

    id: NodeId
    role: str  # "voter", "learner", "joining" (a learner that will be a voter), "leaving"
    is_leader: bool
    status: NodeStatus
    health: NodeHealth
    address: str = ""  # where its peers connect
    client_address: str = ""
    version: str = ""  # of its program; "" when it doesn't answer
    state: NodeState | None = None  # "up", "draining", "leaving", "lost"; None without shards, or without a leader


class ClusterStats(msgspec.Struct, frozen=True):
    """Summary statistics of a cluster."""

    state: ClusterState
    leader: NodeId | None
    nodes: int
    voters: int
    healthy_nodes: int
    quorum: int  # the number of voters needed to commit a write
    under_replicated: int = 0  # shards with too few copies

    @property
    def has_quorum(self) -> bool:
        """Whether a majority of voters follows a leader, so that the cluster accepts writes."""
        return self.state is not ClusterState.NO_QUORUM


class ClusterChange(msgspec.Struct, frozen=True):
    """A node before and after a change. `before` is None for a new member, `after` for a removed one."""

    before: NodeInfo | None
    after: NodeInfo | None

    @property
    def node(self) -> NodeId:
        """The name of the node that changed."""
        known = self.after or self.before
        assert known is not None, "a change of no node"
        return known.id

    @property
    def kind(self) -> str:
        """The kind of change: "added", "removed", "state", "leader", "role" or "status"."""
        if self.before is None or self.after is None:
            return "added" if self.before is None else "removed"
        if self.before.state != self.after.state:
            return "state"
        if self.before.is_leader != self.after.is_leader:
            return "leader"
        return "role" if self.before.role != self.after.role else "status"
