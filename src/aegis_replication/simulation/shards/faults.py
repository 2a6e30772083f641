"""The faults of a sharded cluster: nodes that come, go and die, shards that change, and crashes amid that."""

from collections.abc import Callable, Mapping
from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.quorum import is_supported
from aegis_replication._core.protocol.management import (
    MergeShard,
    MoveReplica,
    Rebalance,
    SetNodeState,
    SetPolicy,
    SetReplicationFactor,
    SplitShard,
)
from aegis_replication.simulation.faults.bit_rot import BitRot
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, holding, running
from aegis_replication.simulation.operator import Operator, OperatorRequest, Task
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.shards.invariants import ShardChangeStep

_NODES_MAX: Final = 7

_CRASH_COUNTER_BY_STEP: Final[Mapping[ShardChangeStep, str]] = {
    "revising": "manager_killed",
    "steering": "crash_while_steering",
    "freeing": "crash_while_freeing",
    "splitting": "crash_while_splitting",
    "freezing": "crash_while_freezing",
    "staging": "crash_while_staging",
    "taking over": "crash_while_taking_over",
}

FAULT_COUNTERS: Final = (
    "node_added",
    "node_drained",
    "node_decommissioned",
    "node_called_back",
    "nodes_changed_at_once",
    "node_removed",
    "node_lost",
    "node_back_late",
    "disk_wiped",
    "wiped_refused",
    "stranger_refused",
    "shard_moved_away",
    "shard_moved_back",
    "split_ordered",
    "merge_ordered",
    "rebalance_ordered",
    "snapshots_stalled",
    *_CRASH_COUNTER_BY_STEP.values(),
    "replica_freed",
    "replica_returned",
)


class ShardFaults(Injector):
    """Injects a fault every few periods, from a subset of the kinds that is drawn for each run."""

    _cluster: ShardedCluster

    def __init__(self, cluster: ShardedCluster, random: Random, rot: BitRot) -> None:
        super().__init__(cluster, random)
        self._bit_rot = rot
        self._operators: list[Operator] = []
        self._fault_kinds = [ShardFaults.move_and_back, *random.sample(_INJECTORS, random.randint(2, 6))]
        self._merge_random = cluster.clock.random("merges")
        steps = [*_CRASH_COUNTER_BY_STEP]
        self._crash_chance_by_step = {step: random.choice((0.0, 0.0, 0.0, 0.0, 0.2, 0.2, 1.0)) for step in steps[:4]}
        for step in steps[4:]:  # those of a merge, which stages many blocks
            self._crash_chance_by_step[step] = self._merge_random.choice((0.0, 0.2 if step == "staging" else 0.6))
        self._absent_nodes: list[NodeId] = []  # switched off until the cluster has replaced them
        self._lost: set[NodeId] = set()  # whose directory was wiped, removed or lost for good
        self.split_keys: list[bytes] = []  # the keys that clients use
        self.replication_factors: tuple[int, ...] = ()  # the replication factors that operators request

    def begin(self) -> None:
        """Start injecting faults."""
        self._cluster.watch.on_step = self._maybe_crash_at_step
        self._call_within_periods(1.0, self._inject)
        if self._random.random() < 0.7:
            self._call_within_periods(6.0, self._split)
        if self._merge_random.random() < 0.7:
            self._call_within_periods(2.0, self._merge)
        if self.replication_factors:
            self._call_within_periods(2.0, self._change_factor)

    def stop(self) -> None:
        """Stop injecting faults, start the nodes that are away, and cancel optional requests."""
        super().stop()
        for operator in self._operators:
            operator.cancel_optional()
        for host in self._cluster.hosts.values():
            host.stall_snapshots(0.0)
        while self._absent_nodes:
            self._bring_back(self._absent_nodes[0])

    def add_missing_nodes(self) -> None:
        """Add nodes until as many stay as the replication factor needs, and check again in every period.

        A request to decommission a node can still take effect after its operator has given up.
        """
        cluster, rows = self._cluster, self._cluster.catalog.nodes
        cluster.clock.after(cluster.period_ms, self.add_missing_nodes)
        if not all(operator.is_idle for operator in self._operators):
            return  # a node is being added
        staying = [node for node in self._active_members() if node not in rows or rows[node].wanted != "leaving"]
        sharding = cluster.catalog.sharding if cluster.catalog.revision else cluster.sharding
        for _ in range(sharding.replication_factor - len(staying)):
            self._ask("node_added", cluster.join_request(cluster.add_node().node), must=True)

    def _inject(self) -> None:
        """Inject a fault now, and schedule the next within a few periods."""
        self._inject_once()
        self._call_within_periods(4.0, self._inject)

    def _inject_once(self) -> None:
        """Inject a fault if the cluster already has shards."""
        if self._cluster.catalog.revision and self._active_members():
            fault = self._random.choice(self._fault_kinds)
            self._cluster.trace.note("nemesis", fault.__name__)
            fault(self)

    def _call_within_periods(self, periods: float, action: Callable[..., None], *arguments: object) -> None:
        """Call `action` at some time within so many periods, unless the faults are over by then."""
        self._later(periods * self._cluster.period_ms * self._random.random(), action, *arguments)

    def _active_members(self) -> list[NodeId]:
        """Return the members of the cluster that aren't switched off."""
        members = self._cluster.members.members
        return [node for node in self._cluster.nodes if node in members or not members]

    def _ask(self, kind: str, *requests: OperatorRequest, must: bool = False) -> None:
        """Have an idle operator ask for `requests` in order, and count a fault of `kind` if the last is granted."""
        operator = next((each for each in self._operators if each.is_idle), None)
        if operator is None:
            self._operators.append(operator := self._cluster.add_operator())

        def count(request: OperatorRequest, is_done: bool) -> None:
            self._cluster.faults[kind] += is_done and request is requests[-1]

        self._cluster.trace.note("operator", "asks for", list(requests))
        operator.do(Task(requests, count, must=must))

    # --- operators ---

    def add_node(self) -> None:
        """Have a new node join, or one that has left, with the directory that it had."""
        cluster = self._cluster
        if self._random.random() < 0.2:  # the newcomer may be sent this snapshot
            self._bit_rot.corrupt_cached_snapshot(self._random)
        outside = sorted(set(cluster.nodes) - cluster.members.members - self._lost)
        if outside and self._random.random() < 0.5:
            self._ask("node_added", cluster.join_request(self._random.choice(outside)))
        elif len(cluster.nodes) < _NODES_MAX:
            self._ask("node_added", cluster.join_request(cluster.add_node().node))

    def drain(self) -> None:
        """Drain a node."""
        self._request_node_state("node_drained", SetNodeState(self._random.choice(self._active_members()), "draining"))

    def decommission(self) -> None:
        """Decommission a node, which may be a dead one."""
        node = self._random.choice(sorted(self._cluster.members.members))
        self._request_node_state("node_decommissioned", SetNodeState(node, "leaving"))

    def _request_node_state(self, kind: str, request: SetNodeState) -> None:
        """Request a change of a node's state, and in half of the cases revert it soon."""
        self._ask(kind, order(request))
        if self._random.random() < 0.5:
            self._call_within_periods(4.0, self._ask, "node_called_back", order(SetNodeState(request.node, "up")))

    def change_at_once(self) -> None:
        """Add, drain and decommission nodes in the same moment."""
        self._cluster.faults["nodes_changed_at_once"] += 1
        self.add_node()
        self.drain()
        self.decommission()

    def rebalance(self) -> None:
        """Request a rebalance, even if automatic balancing is off."""
        self._ask("rebalance_ordered", order(Rebalance()))

    def _change_factor(self) -> None:
        """Request another replication factor, often during the previous change, and schedule the next request."""
        current = self._cluster.catalog.sharding.replication_factor
        factor = self._random.choice([each for each in self.replication_factors if each != current])
        self._ask("factor_raised" if factor > current else "factor_lowered", order(SetReplicationFactor(factor)))
        self._call_within_periods(8.0, self._change_factor)

    def _split(self) -> None:
        """Split a key's shard at the key or in the middle, often with another fault, and schedule the next split."""
        random = self._random
        key = random.choice(self.split_keys)
        shard = self._cluster.shards.shard_for_key(key)
        self._ask("split_ordered", order(SplitShard(shard.id, shard.generation, random.choice((key, None)))))
        if random.random() < 0.4:
            self._call_within_periods(0.5, self._inject_once)
        self._call_within_periods(16.0, self._split)

    def _merge(self) -> None:
        """Merge a key's shard, or make that possible if there are too few. Often add a fault. Schedule the next."""
        random, shards = self._merge_random, self._cluster.shards
        shard = shards.shard_for_key(key := random.choice(self.split_keys))
        merge = order(MergeShard(shard.id, random.choice([None, *(each.id for each in shards if each.adjoins(shard))])))
        if len(shards) > self._cluster.catalog.shards_min:
            self._ask("merge_ordered", merge)
        elif len(shards) > 1 and random.random() < 0.5:
            self._ask("merge_ordered", order(SetPolicy(auto=True)), merge)
        else:
            self._ask("split_ordered", order(SplitShard(shard.id, shard.generation, key)))
        if random.random() < 0.2:
            self._call_within_periods(1.0, self._inject_once)
        self._call_within_periods(3.0, self._merge)

    def move_and_back(self) -> None:
        """Move a replica to another node, and back as soon as the manager allows. Adds a node if none is free."""
        shard = self._random.choice(self._cluster.catalog.shards)
        targets = [node for node in self._active_members() if node not in shard.voters]
        if not targets:
            self.add_node()
            return
        source, target = self._random.choice(shard.voters), self._random.choice(targets)
        self._ask("shard_moved_away", order(MoveReplica(shard.id, source, target)))
        self._call_within_periods(2.0, self._move_back, MoveReplica(shard.id, target, source), 3)

    def _move_back(self, move: MoveReplica, tries: int) -> None:
        """Ask for `move` while the replica is away, up to `tries` times: an operator gives up before a pause ends."""
        if (shard := self._cluster.shards.get(move.shard)) and move.source in shard.voters:
            self._ask("shard_moved_back", order(move))
        if tries > 1:
            self._call_within_periods(12.0, self._move_back, move, tries - 1)

    # --- nodes that fall behind ---

    def stall_snapshots(self) -> None:
        """Keep a node from saving newer catalogs, while its shards go on."""
        cluster = self._cluster
        cluster.faults["snapshots_stalled"] += 1
        host = cluster.hosts[self._random.choice(self._active_members())]
        host.stall_snapshots(cluster.period_ms * self._random.uniform(2.0, 10.0))

    def send_away(self) -> None:
        """Switch a node off for longer than the cluster waits for it."""
        if not self._absent_nodes and len(self._active_members()) > 2:
            self._absent_nodes.append(node := self._random.choice(self._active_members()))
            self._cluster.retire(node)
            away_ms = self._cluster.sharding.replace_after_ms
            self._later(away_ms, self._call_within_periods, 12.0, self._bring_back, node)

    def _bring_back(self, node: NodeId) -> None:
        """Start a node that was away."""
        row = self._cluster.catalog.nodes.get(node)
        self._cluster.faults["node_back_late"] += row is not None and row.is_lost
        self._absent_nodes.remove(node)
        self._cluster.restart_retired(node)

    def _maybe_crash_at_step(self, host: Host, step: ShardChangeStep) -> None:
        """Perhaps crash a node that takes a step: before its write is durable, or when others have it too."""
        if self._random.random() < self._crash_chance_by_step[step]:
            self._call_within_periods(self._random.choice((0.005, 0.05, 0.1)), self._crash, host, host.life, step)

    def _crash(self, host: Host, life: int, step: ShardChangeStep) -> None:
        """Crash process `life` of a node, unless it has ended."""
        if host.life == life:
            self._cluster.faults[_CRASH_COUNTER_BY_STEP[step]] += 1
            self._cluster.crash(host.node, losing=self._random.choice(("nothing", "some", "unsynced")))

    # --- directories that are gone ---

    def lose(self) -> None:
        """Switch a node off for good."""
        if node := self._draw_node_to_lose():
            self._cluster.faults["node_lost"] += 1
            self._cluster.retire(node)

    def remove(self) -> None:
        """Remove a running node without moving its replicas first."""
        if node := self._draw_node_to_lose():
            self._bit_rot.removed_nodes.add(node)
            self._ask("node_removed", Remove(node))

    def wipe(self) -> None:
        """Start a node on an empty disk, and have it removed and added again under its name."""
        cluster = self._cluster
        if node := self._draw_node_to_lose():
            cluster.wipe(node)
            cluster.start(node)
            self._ask("disk_wiped", Remove(node), cluster.join_request(node), must=True)

    def _draw_node_to_lose(self) -> NodeId | None:
        """Draw a node whose directory is to go. Returns None if no cluster could be expected to survive that now."""
        cluster, node = self._cluster, self._random.choice(self._active_members())
        hosts = [cluster.hosts[name] for name in self._active_members()]
        homes = [host.groups.home.raft for host in hosts]
        is_known = all(home.configurations.oldest.incarnations.get(node) for home in homes)
        is_whole = self._bit_rot.is_all_repaired and all(host.is_up for host in hosts) and not self._absent_nodes
        if node in self._lost or not (is_known and is_whole and self._has_majority_without({node, *self._lost})):
            return None
        self._lost.add(node)
        return node

    def _has_majority_without(self, nodes: set[NodeId]) -> bool:
        """Whether each group has a majority without `nodes`, by all voters that it has or is to have."""
        cluster = self._cluster
        halves = [shard.voters for shard in cluster.catalog.shards]
        for group in cluster.watch.groups:
            for host in holding(running(cluster.hosts), group):
                for configuration in host.replica(group).raft.configurations.held:
                    halves += [configuration.voters, configuration.outgoing]
        is_repaired = not any(cluster.catalog.held_by(node) or node in cluster.members.voters for node in self._lost)
        is_redundant = min((cluster.sharding.replication_factor, *self.replication_factors)) >= 3 and is_repaired
        return is_redundant and all(is_supported(half, (), set(half) - nodes) for half in halves if half)


_INJECTORS: Final[tuple[Callable[[ShardFaults], None], ...]] = (
    ShardFaults.add_node,
    ShardFaults.drain,
    ShardFaults.decommission,
    ShardFaults.change_at_once,
    ShardFaults.rebalance,
    ShardFaults.move_and_back,
    ShardFaults.stall_snapshots,
    ShardFaults.send_away,
    ShardFaults.lose,
    ShardFaults.remove,
    ShardFaults.wipe,
)
