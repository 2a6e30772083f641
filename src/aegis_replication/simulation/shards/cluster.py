"""A simulated sharded cluster, and the state to which it must converge after the faults end."""

from collections.abc import Iterator
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication._core.assembly.options import ShardOptions
from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.replica import ShardReplica
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import ManagementRequest, encode_management
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.errors import InvariantBroken
from aegis_replication.shard.catalog import CATALOG_VOTERS, Catalog, Placement, Sharding
from aegis_replication.shard.map import ShardMap
from aegis_replication.shard.planning import Site, place
from aegis_replication.simulation.checkers.model import SessionModel
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.host import Host, describe_hosts, running
from aegis_replication.simulation.operator import RawRequest
from aegis_replication.simulation.shards.clients import RoutingClient
from aegis_replication.simulation.shards.host import ShardedHost
from aegis_replication.simulation.shards.invariants import ShardInvariantChecker
from aegis_replication.simulation.subject import KeyValueSubject
from aegis_replication.state_machine.base import Machine
from aegis_replication.storage.base import FORMAT_SHARDED

_CHUNK_BYTES: Final = 500
"""The size of a snapshot's chunks: the catalog takes two or three."""


def order(request: ManagementRequest) -> RawRequest:
    """Return a request about shards in the form in which an operator sends it."""
    return RawRequest(wire.MANAGE, encode_management(request))


class ShardSubject(KeyValueSubject):
    """A shard's machine and its model, with the session limit raised by `more_sessions`."""

    def __init__(self, ledger: TransactionLedger, more_sessions: int = 0) -> None:
        super().__init__()
        self._ledger, self._extra_sessions = ledger, more_sessions

    def make_machine(self, sessions_max: int, idle_ms: int) -> Machine:
        """Return a new machine for one replica."""
        return shard_machine(sessions_max=sessions_max + self._extra_sessions, idle_ms=idle_ms)

    def make_model(self, sessions_max: int, idle_ms: int) -> SessionModel:
        """Return the model of one shard."""
        return self._ledger.model(self._ledger, sessions_max + self._extra_sessions, idle_ms)


class ShardedCluster(Cluster):
    """A Cluster with a catalog and shards. Its nodes are assigned to `zones` zones round-robin."""

    _watch_type, _host_type, _client_type = ShardInvariantChecker, ShardedHost, RoutingClient
    _directory_format = FORMAT_SHARDED
    _dial_interval_ms = 300.0

    watch: ShardInvariantChecker
    hosts: dict[NodeId, ShardedHost]  # type: ignore[assignment]

    def __init__(self, nodes: int, sharding: Sharding, *, zones: int = 1, **options: Any) -> None:
        self.sharding, self._zones = sharding, zones
        self.commands = b""  # that the program of a new node reads; only runs with an upgrade describe them
        # The ids and ranges of the first shards. Only the catalog knows their nodes.
        self.ranges = place(sharding.strategy, sharding.shards_min, ["any"], factor=1)
        options["machine"] = options.get("machine") or ShardSubject(TransactionLedger())
        super().__init__(nodes, groups=[CATALOG_GROUP, *(shard.id for shard in self.ranges)], **options)
        for shard in self.ranges:
            model = self.watch.model(shard.id)
            model.id, model.strategy, model.tokens = shard.id, sharding.strategy, shard.tokens
        self.period_ms = self._config.election_timeout_max_ms
        self._dial()

    def _dial(self) -> None:
        """Connect the nodes that can reach each other, and try again soon. A move waits for a handshake."""
        self.clock.after(self._dial_interval_ms, self._dial)
        for source in self.hosts.values():
            for target in [self.hosts[node] for node in source.peers if node in self.hosts and source.is_up]:
                is_new = target.is_up and target.connections.get(source.node) != source.process_id
                if is_new and not self.network.is_cut(source.node, target.node):
                    self._are_connected(source, target)

    def _make_host(self, name: NodeId, *, is_initial_voter: bool) -> Host:
        """Create a node with an empty disk. Only initial voters get the sharding settings."""
        super()._make_host(name, is_initial_voter=is_initial_voter)
        host, site = self.hosts[name], Site(zone=f"zone {len(self.hosts) % self._zones}")
        host.options = ShardOptions(self.sharding if is_initial_voter else None, site)
        host.commands = self.commands
        host.settings.limits = replace(host.settings.limits, chunk_bytes=_CHUNK_BYTES)
        return host

    @property
    def catalog(self) -> Catalog:
        """The newest catalog that any node has applied."""
        return self.watch.catalog.newest

    @property
    def members(self) -> Configuration:
        """The committed members of the catalog's group, which are the cluster's nodes."""
        return self.watch.catalog.members[CATALOG_GROUP]

    @property
    def shards(self) -> ShardMap:
        """The shards of the newest catalog."""
        return ShardMap(self.sharding.strategy, self.catalog.shards or self.ranges)

    def group_of(self, key: bytes) -> GroupId:
        """Return the shard that holds `key`."""
        return self.shards.shard_for_key(key).id

    def join_request(self, node: NodeId) -> AddLearner:
        """Return the request by which `node` joins the cluster."""
        host, promote = self.hosts[node], len(set(self.members.voters) - {node}) < CATALOG_VOTERS
        return AddLearner(node, host.peer_info.peer_address, host.incarnation, promote)

    def restart_retired(self, node: NodeId) -> None:
        """Start a node again that `retire` has switched off."""
        self.hosts[node].is_retired = False
        for client in self.clients.values():
            client.nodes = self.nodes
        self.start(node)

    # --- after the faults ---

    def recover(self, *, within_ms: float = 30_000.0) -> None:
        """End all faults, and let time pass until the cluster has been at rest for a period and a half.

        Raises InvariantBroken("liveness") after `within_ms`.
        """
        self.revive()
        until_ms, since_ms, revision = self.clock.now_ms + within_ms, self.clock.now_ms, 0
        while self.clock.now_ms - since_ms < 1.5 * self.period_ms:
            self.run(self.period_ms / 4)
            unrest = next(self._pending_work(revision), "")
            if unrest and self.clock.now_ms > until_ms:
                raise self.not_live(unrest, within_ms)
            if unrest:
                since_ms, revision = self.clock.now_ms, self.catalog.revision

    def not_live(self, what: str, within_ms: float) -> InvariantBroken:
        """Return the error for a condition that has lasted for `within_ms`."""
        return InvariantBroken("liveness", f"{what}; {describe_hosts(self.hosts, within_ms)}")

    def check(self) -> None:
        """Check that all states are equal, and that the history is linearizable. Call `recover` first."""
        self.watch.check_final_state(running(self.hosts), self.journal)

    def _pending_work(self, revision: int) -> Iterator[str]:
        """Yield what is still to be done before the cluster is at rest, with the catalog at `revision`."""
        catalog, leader = self.catalog, self.current_leader(CATALOG_GROUP)
        if any(client.pending for client in self.clients.values()):
            yield "clients wait for answers"
        if not all(operator.is_idle for operator in self.operators.values()):
            yield "an operator waits for an answer"
        for placement in catalog.placements.values():
            yield from self._pending_shard_work(placement)
        for node in sorted(self.members.members):
            host = self.hosts[node]
            if node not in catalog.nodes or catalog.nodes[node].wanted == "leaving":
                yield f"{node} is still joining or leaving"
            elif not host.is_retired and not host.groups.is_sharded:
                yield f"{node} isn't sharded"
            elif not host.is_retired and not (host.is_up and host.groups.catalog.revision == catalog.revision):
                yield f"{node} lacks revision {catalog.revision} of the catalog"
            elif not host.is_retired and (left := self.watch.shards_on_disk(node) - set(catalog.held_by(node))):
                yield f"{node} hasn't freed shards {sorted(left)}"
        overview = self.hosts[leader].groups.manager.overview() if leader else None
        if overview is None or not overview.is_at_rest or catalog.is_rebalancing:
            yield f"the manager isn't at rest: {overview}"
        if catalog.revision != revision:
            yield "the catalog goes on changing"

    def _pending_shard_work(self, placement: Placement) -> Iterator[str]:
        """Yield what a shard lacks: its copies, its wanted leader, or entries or an intact state on some replica."""
        shard, hosts = placement.shard.id, [self.hosts[node] for node in placement.shard.voters]
        replicas = [host.replica(shard) for host in hosts if host.is_up and shard in host.groups.replicas]
        if not placement.is_settled or len(replicas) != self.catalog.sharding.replication_factor:
            yield f"shard {shard} has {len(replicas)} copies at {placement}"
        elif not replicas[0].raft.is_leader:
            yield f"{replicas[0].node} doesn't lead shard {shard}"
        elif any(replica.applied != replicas[0].raft.log.last_index for replica in replicas):
            yield f"a replica of shard {shard} lags"
        elif any(replica.raft.repair.lacks_state for replica in replicas):  # in an idle shard, it doesn't lag
            yield f"a replica of shard {shard} hasn't been repaired"
        elif isinstance(replicas[0], ShardReplica) and shard_state_of(replicas[0].machine).split_off is not None:
            yield f"shard {shard} keeps keys that it has split off"
