"""A simulated cluster that starts without shards, and whose nodes convert with the production code."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, FIRST_SHARD, GroupId, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._core.sharding.specs import ShardOptions
from aegis_replication._server.conversion import Conversion, settle_interrupted
from aegis_replication.log import RecoveredGroup
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.conversion.invariants import ConversionChecker
from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.process import _raise
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.host import ShardedHost
from aegis_replication.storage.base import FORMAT_FIRST, Storage


class ConvertingHost(ShardedHost):
    """A host that runs a single group until its directory is sharded."""

    watcher: ConversionChecker
    is_sharded = False

    def _recover(self) -> None:
        super()._recover()
        work, clock = self.process.snapshot_work, self.process.loop.time
        self._conversion = Conversion(
            self.engine, self.storage, work, on_converted=self._become_sharded, on_failed=_raise, clock=clock
        )

    def _make_engine(self, recovered: Mapping[GroupId, RecoveredGroup]) -> Any:
        self.is_sharded, self.settings.groups = self.storage.identity.is_sharded, (DATA_GROUP,)
        self.options = ShardOptions(None, self.options.site)
        return super()._make_engine(recovered) if self.is_sharded else Host._make_engine(self, recovered)

    def on_turn_finished(self) -> None:
        """Start the conversion if it is due."""
        if not self.is_sharded and (self.engine.home.raft.configuration.sharding or self.engine.sharded_peer):
            self._conversion.start()

    def _become_sharded(self, groups: Mapping[GroupId, RecoveredGroup]) -> None:
        """Replace the engine, and end all connections with peers."""
        self.engine, turn = self._make_engine(groups), self.process.turn
        turn.replace_engine(self.engine, turn._host)
        self.connections, self.life = {}, self.life + 1
        turn._host.set_peers(self.engine.peer_addresses)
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
    watch: ConversionChecker

    def __init__(self, nodes: int, sharding: Sharding, *, config: RaftConfig, **options: Any) -> None:
        config = config.replace(snapshot_bytes_per_second=4 * config.snapshot_bytes_per_second)  # its shards are larger
        super().__init__(nodes, replace(sharding, shard_count=1), config=config, **options)
        self.sharding = sharding
        self._dial()

    def _open_storage(self, disk: SimulatedDisk, node: NodeId) -> Storage:
        settle_interrupted(storage := super()._open_storage(disk, node))
        return storage

    def _dial(self) -> None:
        """Connect the nodes that can reach each other, and try again soon. A handshake tells of a conversion."""
        self.clock.after(20.0, self._dial)
        for source in self.hosts.values():
            for target in [self.hosts[node] for node in source.peers if node in self.hosts and source.is_up]:
                is_new = target.is_up and target.connections.get(source.node) != source.process_id
                if is_new and not self.network.is_cut(source.node, target.node):
                    self._are_connected(source, target)
