"""The scenario "enable-shards": a cluster gains shards under load, with faults at each step of the conversion.

Its nodes convert with the production code. The first shard continues the log and the model of the only group.
"""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, FIRST_SHARD, GroupId, NodeId
from aegis_replication._core.assembly.options import ShardOptions
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.quorum import is_supported
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import EnableShards
from aegis_replication._core.replica.events import PeerDisconnected
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._server.conversion import Conversion, settle_interrupted
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import NOTHING, RecoveredGroup, SnapshotMeta
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.checkers.machines import CheckedMachine
from aegis_replication.simulation.coordination.scenario import ShardedCoordinationRun
from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.simulation.disk_store import DiskStoreRun
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.process import _raise
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.host import ShardedHost
from aegis_replication.simulation.shards.invariants import ShardInvariantChecker
from aegis_replication.simulation.shards.scenario import ShardedRun
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage.base import FORMAT_FIRST, Storage

_STEP_FAULTS: Final = ("converter_crashed", "converter_cut_in_call", "converter_isolated", "converter_stalled")


class ConversionChecker(ShardInvariantChecker):
    """The checkers of a run that begins without shards."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._add_group(DATA_GROUP, self._make_model())
        self.machines[DATA_GROUP] = self.machines[FIRST_SHARD]
        self.agreement[FIRST_SHARD].committed = self.agreement[DATA_GROUP].committed
        self.last_entry, self._last_members = NOTHING, Configuration()  # of the only group, once that is committed
        self.on_converting: Callable[[Any], None] = lambda host: None  # in each turn with that entry, for faults
        self._first_snapshots: dict[GroupId, SnapshotMeta] = {}
        self._emptied: set[NodeId] = set()  # nodes that gave up an intact copy of it without saving the first shard

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        """Return the machine of a replica."""
        if group != DATA_GROUP:
            return super().make_machine(node, group)
        model = self.machines[group].model
        machine = SessionMachine(KeyValueMachine(), sessions_max=model.sessions_max, idle_ms=model.idle_ms)
        return CheckedMachine(machine, node, self.machines[group])

    def on_recovered(self, host: Any, recovered: Mapping[GroupId, RecoveredGroup]) -> None:
        """Check what a process has found. An unsharded one has undone its conversion."""
        if host.storage.identity.is_sharded:
            self._freeing_replicas.add((host.node, DATA_GROUP))
            if not host.is_sharded and (first := recovered[CATALOG_GROUP].snapshot):  # saved just before a crash
                self.durability.model_of(host.node, CATALOG_GROUP).publish_snapshot(first.id)
        else:
            self.durability.models.pop((host.node, FIRST_SHARD), None)
            self._freed_replicas.discard((host.node, DATA_GROUP))  # on a wiped disk
        super().on_recovered(host, recovered)

    def on_turn(self, host: Any) -> None:
        """Check that no command follows the group's last entry, and that the first shard starts from its state."""
        if host.is_sharded:
            super().on_turn(host)
            first = host.groups.replicas.get(FIRST_SHARD)
            if first and first.applied == self.last_entry.index and not host.disk.is_damaged:
                self.machines[FIRST_SHARD].compare(host.node, first.applied, first.machine.digest())
            return
        InvariantChecker.on_turn(self, host)
        log, members = host.groups.home.raft.log, host.groups.home.raft.configuration
        if not (last := members.sharded_at):
            return
        if any(entry.payload for entry in log.slice(max(last.index + 1, log.first), log.last_index + 1)):
            raise InvariantBroken("nothing follows the last entry", f"{host.node} has {log.last} after {last}")
        if log.committed >= last.index and self.last_entry == NOTHING:
            self.last_entry, self._last_members = last, members
            for group in (CATALOG_GROUP, FIRST_SHARD):
                self.agreement[group].committed = self.agreement[DATA_GROUP].committed[: last.index]
        self.on_converting(host)

    def on_snapshot(self, host: Any, group: GroupId, meta: SnapshotMeta) -> None:
        """Check that first snapshots are equal, and that the acknowledged writes stay on a majority of disks."""
        super().on_snapshot(host, group, meta)
        if host.is_sharded or group == DATA_GROUP:
            return
        last, node = self.last_entry, host.node
        if last == NOTHING or (meta.index > 1 and self._first_snapshots.setdefault(group, meta) != meta):
            raise InvariantBroken("first snapshots agree", f"{node} saves {meta} of group {group}; committed: {last}")
        is_damaged = host.disk.is_damaged or host.groups.home.raft.repair.is_needed
        is_held, is_saved = (self.durability.model_of(node, each).holds(last) for each in (DATA_GROUP, FIRST_SHARD))
        if is_held and not is_saved and not is_damaged:
            self._emptied.add(node)
        holders = set(self.durability.holders(DATA_GROUP, last)) - self._emptied
        if not is_supported(self._last_members.voters, (), holders):
            raise InvariantBroken("committed is durable on a majority", f"only {sorted(holders)} keep entry {last}")

    def on_converted(self, host: Any) -> None:
        """Note that a running node has replaced its groups, which ends its connections."""
        host.trace.note(host.node, "is sharded")
        host.disk.faults["converted" if host.groups.home.raft.log.last == self.last_entry else "converted_empty"] += 1
        for other in self.hosts.values():
            if other is not host:
                other.queue_peer_event(PeerDisconnected(host.node))

    def check_final_state(self, *arguments: Any) -> None:
        """Check the catalog and the shards. No member has the former group any more."""
        self.groups = tuple(group for group in self.groups if group != DATA_GROUP)
        super().check_final_state(*arguments)


class ConvertingHost(ShardedHost):
    """A host that runs a single group until its directory is sharded."""

    watcher: ConversionChecker
    is_sharded = False

    def _recover(self) -> None:
        super()._recover()
        work, clock = self.process.snapshot_work, self.process.loop.time
        self._conversion = Conversion(
            self.groups, self.storage, work, on_converted=self._become_sharded, on_failed=_raise, clock=clock
        )

    def _make_groups(self, recovered: Mapping[GroupId, RecoveredGroup]) -> Any:
        self.is_sharded, self.settings.groups = self.storage.identity.is_sharded, (DATA_GROUP,)
        self.options = self._new_options()
        return super()._make_groups(recovered) if self.is_sharded else Host._make_groups(self, recovered)

    def _new_options(self) -> ShardOptions:
        """Return the options of a node that bootstraps no shards."""
        return ShardOptions(None, self.options.site)

    def on_turn_finished(self) -> None:
        """Start the conversion if it is due."""
        if not self.is_sharded and (self.groups.home.raft.configuration.sharding or self.groups.sharded_peer):
            self._conversion.start()

    def _become_sharded(self, groups: Mapping[GroupId, RecoveredGroup]) -> None:
        """Replace the groups, and end all connections with peers."""
        self.groups, turn = self._make_groups(groups), self.process.turn
        turn.replace_groups(self.groups, turn._host)
        self.connections, self.life = {}, self.life + 1
        turn._host.set_peers(self.groups.peer_addresses)
        self.watcher.on_converted(self)
        self.process.scheduler.schedule()

    @property
    def peer_info(self) -> PeerInfo:
        """The peer info that the node sends in a handshake."""
        return replace(super().peer_info, is_sharded=self.is_sharded, sharded_at=self.announced_peer_info.sharded_at)

    def request(self, connection: int, packet: bytes) -> None:
        """Take a request. Until the node is sharded, its group stands for the catalog and the first shard."""
        kind, group, number = wire.REQUEST_HEAD.unpack_from(packet, 4)
        body = packet[4 + wire.REQUEST_HEAD.size :]
        is_first = group == FIRST_SHARD and body.startswith(wire.GENERATION.pack(1))
        if not self.is_sharded and (is_first or group == CATALOG_GROUP):
            packet = wire.encode_request(kind, DATA_GROUP, number, body[wire.GENERATION.size * is_first :])
        if self.is_sharded or is_first or group == CATALOG_GROUP:  # other clients avoid this node
            super().request(connection, packet)


class ConvertingCluster(ShardedCluster):
    """A cluster without shards until an operator enables them. Its clients see that as a split of their only shard."""

    _watch_type, _host_type, _directory_format = ConversionChecker, ConvertingHost, FORMAT_FIRST
    _dial_interval_ms = 20.0  # a handshake tells of a conversion
    watch: ConversionChecker

    def __init__(self, nodes: int, sharding: Sharding, *, config: RaftConfig, **options: Any) -> None:
        config = config.replace(snapshot_bytes_per_second=4 * config.snapshot_bytes_per_second)  # its shards are larger
        super().__init__(nodes, replace(sharding, shard_count=1), config=config, **options)
        self.sharding = sharding

    def _open_storage(self, disk: SimulatedDisk, node: NodeId) -> Storage:
        settle_interrupted(storage := super()._open_storage(disk, node))
        return storage


class ConversionRun(ShardedRun):
    """A sharded run that begins without shards."""

    counted = (*ShardedRun.counted, *_STEP_FAULTS, "shards_enabled", "converted", "converted_empty")
    cluster_type = ConvertingCluster
    cluster: ConvertingCluster

    def inject_faults(self) -> None:
        """Schedule the request for shards, often after a node has left or joined, and run the other faults."""
        cluster, faults = self.cluster, self.faults
        random = self._random = cluster.clock.random("conversion")
        self.plan = replace(self.plan, duration_ms=self.plan.duration_ms / 2)
        self._faults_left, cluster.watch.on_converting = random.choice((0, 1, 3, 8)), self._schedule_fault
        for client in cluster.clients.values():
            client.depth = 3
            client.begin()
        cluster.run(cluster.period_ms)
        if random.random() < 0.5:
            random.choice((faults.send_away, faults.send_away, faults.add_node))()
        enable = partial(faults._ask, "shards_enabled", EnableShards(cluster.sharding), must=True)
        cluster.clock.after(random.random() ** 2 * self.plan.duration_ms, enable)
        super().inject_faults()

    def _schedule_fault(self, host: ShardedHost) -> None:
        """Perhaps disturb a converting node: before it sends or flushes its newest entry, or a little later."""
        if self._faults_left and self._random.random() < 0.2:
            self._faults_left -= 1
            self.faults._call_within_periods(self._random.choice((0.0, 0.02, 0.2)), self._disturb, host)

    def _disturb(self, host: ShardedHost) -> None:
        """Crash the node or all nodes, cut its power in a call to its disk, isolate it, or stall its snapshots."""
        cluster, random = self.cluster, self._random
        kind, duration_ms = random.choice(_STEP_FAULTS), cluster.period_ms * random.uniform(1.0, 5.0)
        cluster.faults[kind] += 1
        if kind == "converter_crashed":
            for node in random.choice(([host.node], cluster.nodes)):
                cluster.crash(node, losing=random.choice(("nothing", "some", "unsynced")))
        elif kind == "converter_cut_in_call":
            host.disk.cut_at = host.disk.calls + random.randint(1, 40)
        elif kind == "converter_isolated":
            cluster.isolate(host.node)
            cluster.clock.after(duration_ms, cluster.network.heal)
        else:
            host.stall_snapshots(duration_ms)


class _CoordinatedConversionRun(ConversionRun, ShardedCoordinationRun):
    """A ConversionRun with transactions, expiring keys, watches and locks."""


def make_conversion_run(seed: int, options: Options) -> Run:
    """Return a run of the scenario. Half of the seeds use the disk store, and a fifth have watches and locks."""
    random = Random(f"{seed}/enable shards")
    make_run = _CoordinatedConversionRun if random.random() < 0.2 else ConversionRun
    return DiskStoreRun(make_run, seed, options) if random.random() < 0.5 else make_run(seed, options)
