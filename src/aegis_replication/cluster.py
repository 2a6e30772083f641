"""See and change the nodes of a running cluster from a program: `Cluster`."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from enum import StrEnum
from typing import Any

import msgspec

from aegis_replication.admin import MemberList, MemberRow
from aegis_replication.arguments import real_number, whole_number
from aegis_replication.client.client import Client
from aegis_replication.errors import AegisError, ChangeRefused, InvalidArgument, UnknownMember
from aegis_replication.ids import NodeId
from aegis_replication.observability.rows import home_of, node_row


class ClusterConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The limits and intervals of a Cluster. They change nothing on its nodes."""

    max_nodes: int = 100  # `add` refuses more
    heartbeat_interval: float = 1.0  # seconds between two looks of `changes`
    failure_timeout: float = 5.0  # seconds of silence after which a node counts as down
    request_timeout: float = 1.0  # seconds in which a node has to say how it is

    def __post_init__(self) -> None:
        for name in ("heartbeat_interval", "failure_timeout", "request_timeout"):
            seconds = real_number(getattr(self, name))
            if seconds is None or not seconds > 0:
                raise InvalidArgument(f"{name} = {getattr(self, name)!r}: give seconds, more than 0")
        if (whole_number(self.max_nodes) or 0) < 1:
            raise InvalidArgument(f"max_nodes = {self.max_nodes!r}: give a whole number, 1 or more")


class NodeStatus(StrEnum):
    """The condition of a node."""

    STARTING = "starting"  # it catches up with the log
    HEALTHY = "healthy"
    SUSPECT = "suspect"  # it answers and lacks something, or has been silent for a moment
    DOWN = "down"  # silent for longer than the failure timeout
    LEAVING = "leaving"  # a member until the change that removes it is over


class ClusterState(StrEnum):
    """The condition of a cluster."""

    HEALTHY = "healthy"
    DEGRADED = "degraded"  # it takes writes, and a node lacks something
    NO_QUORUM = "no_quorum"  # no node leads with a majority: no writes, and no current reads


class NodeHealth(msgspec.Struct, frozen=True):
    """What is wrong with a node, and how far it is behind."""

    lacks: tuple[str, ...] = ()  # one sentence for each thing that is wrong, with what to do
    lag_entries: int = 0  # of the log that it doesn't hold yet
    silent_seconds: float | None = None  # since the leader heard it; None: not by this leader

    @property
    def is_healthy(self) -> bool:
        """Whether nothing is wrong with the node."""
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


class ClusterStats(msgspec.Struct, frozen=True):
    """A cluster in figures."""

    state: ClusterState
    leader: NodeId | None
    nodes: int
    voters: int
    healthy_nodes: int
    quorum: int  # so many voters must have a write

    @property
    def has_quorum(self) -> bool:
        """Whether a majority of voters has a leader, so that the cluster takes writes."""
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
        """What changed: "added", "removed", "leader", "role" or "status"."""
        if self.before is None or self.after is None:
            return "added" if self.before is None else "removed"
        if self.before.is_leader != self.after.is_leader:
            return "leader"
        return "role" if self.before.role != self.after.role else "status"


class Cluster:
    """The nodes of the cluster that `db` is connected to.

    `db` is what `connect()` or `open()` gave. Calls that change members raise what those of the client raise, and can
    be repeated: what is so already stays as it is.
    """

    __slots__ = ("client", "config")

    def __init__(self, db: Client, config: ClusterConfig | None = None) -> None:
        if not isinstance(db, Client):
            raise InvalidArgument(
                f"db = {db!r}: give an asynchronous client, as aegis_replication.connect(), open() and "
                "LocalCluster.client() return it"
            )
        self.client = db
        self.config = config or ClusterConfig()

    # --- looking ---

    async def nodes(self) -> tuple[NodeInfo, ...]:
        """Return every member, by name. Without a leader, return those that the answering nodes know of."""
        reports, members = await asyncio.gather(self._reports(), self._members())
        if members is not None:
            return tuple(self._by_leader(row, reports.get(row.node)) for row in members.members)
        names = {name for report in reports.values() for name in _members_of(report)}
        return tuple(_without_leader(name, reports.get(name)) for name in sorted(names))

    async def node(self, name: NodeId) -> NodeInfo:
        """Return one member. Raises UnknownMember."""
        nodes = await self.nodes()
        for node in nodes:
            if node.id == name:
                return node
        raise UnknownMember(f"{name} is no member: there are {', '.join(node.id for node in nodes) or 'none known'}")

    async def stats(self) -> ClusterStats:
        """Return the cluster in figures."""
        nodes = await self.nodes()
        leader = next((node.id for node in nodes if node.is_leader), None)
        voters = sum(node.role == "voter" for node in nodes)
        healthy = sum(node.status is NodeStatus.HEALTHY for node in nodes)
        state = ClusterState.HEALTHY if healthy == len(nodes) else ClusterState.DEGRADED
        return ClusterStats(
            state=ClusterState.NO_QUORUM if leader is None else state,
            leader=leader,
            nodes=len(nodes),
            voters=voters,
            healthy_nodes=healthy,
            quorum=voters // 2 + 1,
        )

    async def state(self) -> ClusterState:
        """Return the condition of the cluster."""
        return (await self.stats()).state

    async def changes(self) -> AsyncIterator[ClusterChange]:
        """Yield each change of the members from now on: one is added, removed, leads, or has another role or status.

        The nodes are asked once every `heartbeat_interval`; what came and went between two looks isn't seen.
        """
        known = {node.id: node for node in await self.nodes()}
        while True:
            await asyncio.sleep(self.config.heartbeat_interval)
            found = {node.id: node for node in await self.nodes()}
            if not found:
                continue  # nobody answers: that says nothing of who the members are
            for name in sorted(known.keys() | found.keys()):
                before, after = known.get(name), found.get(name)
                if _essence(before) != _essence(after):
                    yield ClusterChange(before, after)
            known = found

    async def _reports(self) -> dict[NodeId, dict[str, Any]]:
        """Return what each answering node says of itself."""
        statuses = await self.client.status(timeout=self.config.request_timeout)
        return {status.node: status.report for status in statuses if status.node}

    async def _members(self) -> MemberList | None:
        """Return the members as their leader knows them; None if nobody leads."""
        try:
            return await self.client.members(timeout=self.config.request_timeout)
        except AegisError:
            return None

    def _by_leader(self, row: MemberRow, report: Mapping[str, Any] | None) -> NodeInfo:
        """Return a member as its leader and itself describe it."""
        silent = None if row.silent_ms is None else row.silent_ms / 1000.0
        lacks = _lacks(report)
        if row.refused:
            lacks.append(f"the leader gives it no connection: {row.refused}")
        if row.lag_entries and not row.is_level and row.role == "voter":
            lacks.append(f"{row.lag_entries:,} entries of the log, which it gets by itself")
        is_heard = silent is not None and silent < self.config.failure_timeout
        if report is None and not is_heard:
            status = NodeStatus.DOWN
        elif row.role == "leaving":
            status = NodeStatus.LEAVING
        elif not row.is_level and row.role != "voter":
            status = NodeStatus.STARTING
        else:
            status = NodeStatus.SUSPECT if lacks else NodeStatus.HEALTHY
        return NodeInfo(
            id=row.node,
            role=row.role,
            is_leader=row.is_leader,
            status=status,
            health=NodeHealth(tuple(lacks), row.lag_entries, silent),
            address=row.address,
            client_address=row.client_address,
            version=(report or {}).get("version", ""),
        )

    # --- changing ---

    async def add(
        self, node: NodeId, address: str, *, voter: bool = True, wait: bool = True, timeout: float | None = None
    ) -> NodeInfo:
        """Add `node`, which other nodes reach at `address`. With `voter` it becomes a voter once it has caught up."""
        count = sum(row.node != node for row in (await self.client.members(timeout=timeout)).members)
        if count >= self.config.max_nodes:
            raise ChangeRefused(f"{node} would be member {count + 1} of at most max_nodes = {self.config.max_nodes}")
        members = await self.client.add_node(node, address, voter=voter, wait=wait, timeout=timeout)
        return await self._find(node, members)

    async def remove(self, node: NodeId, *, timeout: float | None = None) -> None:
        """Remove `node` from the members; stop it afterwards. Raises UnknownMember if it is no member."""
        _require(await self.client.members(timeout=timeout), node)
        await self.client.remove_node(node, timeout=timeout)

    async def replace(
        self, old: NodeId, new: NodeId, address: str, *, wait: bool = True, timeout: float | None = None
    ) -> NodeInfo:
        """Put `new` in the place of voter `old` once it has caught up, so that there are never fewer voters."""
        return await self._find(new, await self.client.replace_node(old, new, address, wait=wait, timeout=timeout))

    async def promote(self, node: NodeId, *, timeout: float | None = None) -> NodeInfo:
        """Make learner `node` a voter. Raises LearnerLags while it is behind."""
        return await self._find(node, await self.client.promote(node, timeout=timeout))

    async def demote(self, node: NodeId, *, timeout: float | None = None) -> NodeInfo:
        """Make voter `node` a learner."""
        return await self._find(node, await self.client.demote(node, timeout=timeout))

    async def transfer(self, target: NodeId | None = None, *, timeout: float | None = None) -> NodeId:
        """Let `target` lead, or without it the best of the other voters. Return who leads then."""
        return await self.client.transfer_leader(target, timeout=timeout)

    async def drain(self, node: NodeId, *, timeout: float | None = None) -> NodeId:
        """Let another node lead if `node` does, before you stop it. Return who leads then. Raises UnknownMember."""
        members = await self.client.members(timeout=timeout)
        _require(members, node)
        return await self.transfer(timeout=timeout) if members.leader == node else members.leader

    async def _find(self, node: NodeId, members: MemberList) -> NodeInfo:
        """Return `node` as its leader described it in `members`, and as it describes itself now."""
        return self._by_leader(_require(members, node), (await self._reports()).get(node))


def _require(members: MemberList, node: NodeId) -> MemberRow:
    row = members.find(node)
    if row is None:
        raise UnknownMember(f"{node} is no member: there are {', '.join(each.node for each in members.members)}")
    return row


def _without_leader(name: NodeId, report: Mapping[str, Any] | None) -> NodeInfo:
    """Return a member as it describes itself, while nobody leads."""
    group = home_of(report or {})
    lacks = [*_lacks(report), "a leader: no majority of the voters is connected"]
    return NodeInfo(
        id=name,
        role=group.get("membership", "voter"),
        is_leader=False,
        status=NodeStatus.DOWN if report is None else NodeStatus.SUSPECT,
        health=NodeHealth(tuple(lacks)),
        client_address=(report or {}).get("client_address", ""),
        version=(report or {}).get("version", ""),
    )


def _lacks(report: Mapping[str, Any] | None) -> list[str]:
    """Return a sentence for each thing that is wrong, by the node's own report."""
    if report is None:
        return ["it does not answer: see whether it runs, and what its log says"]
    row = node_row({"address": "", **report})
    return [row[name] for name in ("founding", "repair", "disk_full") if row[name]]


def _members_of(report: Mapping[str, Any]) -> set[NodeId]:
    group = home_of(report)
    return {name for kind in ("voters", "learners", "leaving") for name in group.get(kind, ())}


def _essence(node: NodeInfo | None) -> tuple[Any, ...]:
    """Return the parts of a node whose change `changes` reports; its lag isn't one."""
    return () if node is None else (node.role, node.is_leader, node.status, node.address, node.client_address)
