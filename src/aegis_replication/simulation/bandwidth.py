"""Scenarios with limited bandwidth: alone, where it may cost only time, and on top of the faults of other scenarios."""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.messages import AppendEntries, InstallSnapshot
from aegis_replication._core.consensus.timeouts import CONGESTED_TIMEOUT_MS
from aegis_replication._core.protocol.wire import PeerMessage
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.disk import DiskSpeed
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.faults.bandwidth import FAULT_COUNTERS, SCALE, BandwidthFaults, Uplink
from aegis_replication.simulation.shards.clients import ShardWorkload
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.workload import Ask, Client, KeyValueWorkload, put_request
from aegis_replication.state_machine.commands import Put

BYTES_RATIO_MAX: Final = 1.2
"""How many times the bytes of its entries and snapshots a follower may be sent."""

_VALUE_SIZES: Final = (1024 * 1024, 1024 * 1024, 64 * 1024)  # the last stands for a batch of small values
_DURATION_MS: Final = 8_000.0
_CATCH_UP_MS: Final = 300_000.0  # 18 MiB at 2 Mbit/s, if four followers share them
_CHECK_MS: Final = 50.0
_PATIENCE_MS: Final = 600_000.0  # of clients, because a request that is repeated becomes another entry
_SUCCESSION_MS: Final = 15_000.0  # to step down, for the last heartbeat to arrive (up to 9 s), and for an election
_LATE_NODE: Final = "c"


class Traffic:
    """Counts the bytes of entries and snapshots that each link is given, and how many of them are new."""

    def __init__(self) -> None:
        self.sent: Counter[tuple[NodeId, NodeId]] = Counter()
        self.needed: Counter[tuple[NodeId, NodeId]] = Counter()
        self.chunks = 0
        self._seen: set[tuple[Any, ...]] = set()

    def on_sent(self, source: NodeId, target: NodeId, group: GroupId, message: PeerMessage) -> None:
        """Count a message."""
        sizes: dict[Any, int] = {}
        if isinstance(message, AppendEntries):
            sizes = {entry.id: len(entry.frame) for entry in message.entries}
        elif isinstance(message, InstallSnapshot):
            sizes = {(message.meta.id, message.offset): len(message.data)}
            self.chunks += 1
        for name, size_bytes in sizes.items():
            self.sent[source, target] += size_bytes
            if (target, group, name) not in self._seen:
                self._seen.add((target, group, name))
                self.needed[source, target] += size_bytes

    def check(self) -> None:
        """Raise InvariantBroken if a link was given too many copies."""
        for (source, target), sent in self.sent.items():
            if sent > BYTES_RATIO_MAX * (needed := self.needed[source, target]):
                detail = f"{source} has sent {target} {sent:,} bytes for {needed:,} of entries and snapshots"
                raise InvariantBroken("a slow link carries little twice", detail)


class BandwidthRun(Run):
    """One seed with the default timeouts, in which all nodes send at 2 to 20 Mbit/s and nothing else goes wrong."""

    counted = (*FAULT_COUNTERS, "chunk_on_slow_link", "silent_leader_on_slow_link")

    def __init__(self, seed: int, options: Options) -> None:
        random = self._random = Random(f"{seed}/bandwidth")
        nodes, self._mbits = random.choice((3, 3, 5)), random.choice((2, 2, 5, 20))
        self._has_late_node = random.random() < 0.5
        self._has_silent_leader = not options.shards and random.random() < 0.3
        arguments: dict[str, Any] = {
            "seed": seed,
            "config": RaftConfig(
                snapshot_threshold=12,
                trailing_entries=random.choice((0, 20)),
                append_bytes_max=RaftConfig().append_bytes_max // SCALE,  # the window follows from it
            ),
            "flush_aside": self._has_silent_leader or random.random() < 0.5,
            "priorities": {_LATE_NODE: 0} if self._has_late_node else {},  # or it would be handed its shards back
        }
        self._workload: KeyValueWorkload | ShardWorkload
        if options.shards:
            sharding = Sharding(shard_count=options.shards, auto_rebalance=False, split_bytes=0, adaptive=False)
            self.cluster = ShardedCluster(nodes, sharding, **arguments)
            self._workload = ShardWorkload(self.cluster.ranges, skew=0.0)
        else:
            self.cluster = Cluster(nodes, **arguments)
            self._workload = KeyValueWorkload([GROUP], key_count=4)
        self.cluster.network.is_orderly = True
        for index in range(1, random.randint(1, 3) + 1):
            self.cluster.add_client(index, self._choose, timeout_ms=_PATIENCE_MS, on_result=self._workload.learn)
        self._uplinks: dict[NodeId, Uplink] = {}
        self._traffic = Traffic()
        self._value_bytes = random.choice(_VALUE_SIZES) // SCALE

    def _choose(self, client: Client, random: Random) -> Ask:
        """Return the workload's next request. Half of the puts get a large value."""
        asked = self._workload.choose(client, random)
        if isinstance(put := asked.body, Put) and random.random() < 0.5:
            large = put_request(asked.group, put.key, put.value.ljust(self._value_bytes, b"~"))
            return replace(large, generation=asked.generation)
        return asked

    def start(self) -> None:
        """Let the cluster elect its leaders, and start the clients. In some runs, a node is left behind."""
        cluster = self.cluster
        for node, host in cluster.hosts.items():
            host.settings.limits = replace(host.settings.limits, chunk_bytes=ReplicaLimits().chunk_bytes // SCALE)
            cluster.stop(node)
            cluster.start(node)
        cluster.recover()
        for client in cluster.workload_clients:
            client.begin()
        cluster.run(200.0)
        if self._has_late_node:
            cluster.stop(_LATE_NODE)
            cluster.run(1_500.0)

    def inject_faults(self) -> None:
        """Limit all links until the late node has caught up. Check that no election occurs, and little is resent."""
        cluster = self.cluster
        leaders = self._leaders()
        for node in cluster.nodes:
            uplink = self._uplinks[node] = Uplink(cluster, node, self._mbits)
            uplink.on_sent = partial(self._traffic.on_sent, node)
        if self._has_late_node:
            cluster.start(_LATE_NODE)
        began_ms = cluster.clock.now_ms
        goals = {group: cluster.hosts[node].replica(group).applied for group, (node, _) in leaders.items()}
        while (elapsed_ms := cluster.clock.now_ms - began_ms) < _DURATION_MS or not self._has_reached(goals):
            if elapsed_ms > _CATCH_UP_MS:
                raise InvariantBroken("liveness", f"{_LATE_NODE} doesn't catch up at {self._mbits} Mbit/s")
            cluster.run(_CHECK_MS)
            if (now := self._leaders()) != leaders:
                detail = f"at {self._mbits} Mbit/s, the leaders and terms by group were {leaders}, and are {now}"
                raise InvariantBroken("a slow link causes no election", detail)
        self._traffic.check()
        cluster.faults["chunk_on_slow_link"] += self._traffic.chunks
        if self._has_silent_leader:
            self._silence_leader()

    def _leaders(self) -> dict[GroupId, tuple[NodeId, int]]:
        """Return the leader and the term of each group that has a leader."""
        cluster = self.cluster
        found = {group: cluster.current_leader(group) for group in cluster.watch.groups}
        return {group: (node, cluster.hosts[node].replica(group).raft.term) for group, node in found.items() if node}

    def _has_reached(self, goals: dict[GroupId, LogIndex]) -> bool:
        """Return whether each replica of the late node has applied the entry that `goals` gives for its group."""
        replicas = self.cluster.hosts[_LATE_NODE].groups.replicas
        return all(replica.applied >= goals[group] for group, replica in replicas.items())

    def _silence_leader(self) -> None:
        """Make the leader step down while its links stay congested, and check that it is replaced nevertheless."""
        cluster = self.cluster
        self._drain_links()  # entries that still arrive would count as contact
        old = cluster.leader()
        self._uplinks[old] = Uplink(cluster, old, self._mbits)
        self._uplinks[old].is_saturated = True
        within_ms = CONGESTED_TIMEOUT_MS + _SUCCESSION_MS
        cluster.hosts[old].disk.speed = DiskSpeed(4 * within_ms)
        cluster.send("last", "", at=old)
        cluster.faults["silent_leader_on_slow_link"] += 1
        try:
            cluster.wait_until(
                lambda: cluster.current_leader(GROUP) not in (old, None), f"successor of {old}", within_ms=within_ms
            )
        except Unavailable as error:
            raise InvariantBroken("liveness", f"the links of a former leader are congested: {error}") from None
        cluster.crash(old)  # its flush would never end

    def _drain_links(self) -> None:
        """Lift the limits, stop the clients, and let their last requests end."""
        while self._uplinks:
            self._uplinks.popitem()[1].lift()
        for client in self.cluster.workload_clients:
            client.stopped = True
        self.cluster.run(500.0)

    def heal(self) -> None:
        """End the limits and the load, and wait until all replicas have caught up."""
        self._drain_links()
        for client in self.cluster.clients.values():  # those that asked a node which has stopped since would wait on
            client.crash()
        self.cluster.recover()

    def check(self) -> None:
        """Check the states and the history."""
        self.cluster.check()


class MixedBandwidthRun(Run):
    """A run of another scenario, with bandwidth limits that come and go on top of its own faults."""

    def __init__(self, make_run: Callable[[int, Options], Run], seed: int, options: Options) -> None:
        self._inner_run = make_run(seed, options)
        self.cluster, self.counted = self._inner_run.cluster, (*self._inner_run.counted, *FAULT_COUNTERS)
        self._faults = BandwidthFaults(self.cluster, self.cluster.clock.random("bandwidth"))

    def start(self) -> None:
        """Start the other scenario."""
        self._inner_run.start()

    def inject_faults(self) -> None:
        """Inject the faults of both scenarios."""
        self._faults.begin()
        self._inner_run.inject_faults()

    def heal(self) -> None:
        """Lift the limits, and heal the cluster."""
        self._faults.stop()
        self._inner_run.heal()

    def check(self) -> None:
        """Check what the other scenario checks."""
        self._inner_run.check()

    def report_fields(self) -> dict[str, Any]:
        """Return the fields of the other scenario."""
        return self._inner_run.report_fields()
