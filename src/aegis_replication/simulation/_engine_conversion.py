"""The scenario "enable-engine-shards": as "enable-shards", with a storage engine whose files pass to the shard."""

from collections.abc import Mapping
from typing import Any, cast

from msgspec.structs import replace

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, FIRST_SHARD, GroupId, NodeId
from aegis_replication._core.assembly.options import ShardOptions
from aegis_replication._core.consensus.peer_info import GAINS_SHARDS, IS_THREADED, SINGLE_GROUP
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import RecoveredGroup, SnapshotMeta
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation._engines import EngineKind, EngineShardSubject
from aegis_replication.simulation.checkers.invariants import InvariantChecker
from aegis_replication.simulation.conversion import ConversionChecker, ConversionRun, ConvertingCluster, ConvertingHost
from aegis_replication.simulation.disk import PowerCut
from aegis_replication.simulation.own_disk import own_disk
from aegis_replication.simulation.shards.own_machines import (
    RESHARDING_COUNTERS,
    OwnShardChecker,
    OwnShardClient,
    SimulatedMachineFiles,
)
from aegis_replication.state_machine.base import Machine


class _Checker(ConversionChecker, OwnShardChecker):
    """The checkers of a conversion, and those of the engines' files."""

    def make_machine(self, node: NodeId, group: GroupId) -> Machine:
        """Return the machine of a replica. That of the only group has its files."""
        if group != DATA_GROUP:
            return super().make_machine(node, group)
        machine = InvariantChecker.make_machine(self, node, group)
        cast(Any, MachineParts.of(machine).own).attach(self.hosts[node], group)
        return machine

    def on_recovered(self, host: Any, recovered: Mapping[GroupId, RecoveredGroup]) -> None:
        """Check what a process has found. The files of the only group pass to the first shard before this check."""
        if host.storage.identity.is_sharded:
            host.pass_files()
        for group in recovered.keys() & {DATA_GROUP}:
            own_disk(host.disk, group)  # the check expects files for each log
        super().on_recovered(host, recovered)

    def on_snapshot(self, host: Any, group: GroupId, meta: SnapshotMeta) -> None:
        """Check that the files which the first shard inherits are durable, and at its first entry."""
        super().on_snapshot(host, group, meta)
        if group == CATALOG_GROUP and not host.is_sharded and meta.id == self.last_entry:
            files = own_disk(host.disk, DATA_GROUP)
            if (position := (files.state.term, files.state.index)) != (meta.term, meta.index) or not files.is_synced:
                detail = f"{host.node} commits its conversion at {meta.id}, and its files aren't flushed at {position}"
                raise InvariantBroken("the first shard's files are at its first entry", detail)


class _Host(ConvertingHost):
    """A host that gives the files of its only group to the first shard."""

    cuts_before_passing = 0  # how often the power still fails between the commit of the conversion and that step

    def _new_options(self) -> ShardOptions:
        """Return the options for shards of an engine."""
        return ShardOptions(None, self.options.site, own=SimulatedMachineFiles(self))

    def _become_sharded(self, groups: Mapping[GroupId, RecoveredGroup]) -> None:
        """Pass the files on, unless the power fails first, and replace the engine."""
        if self.cuts_before_passing:
            self.cuts_before_passing -= 1
            self.disk.faults["cut_before_passing_files"] += 1
            raise PowerCut
        self.pass_files()
        super()._become_sharded(groups)

    def pass_files(self) -> None:
        """Do as `MachineFiles.pass_to_first_shard`."""
        if DATA_GROUP in self.disk.own and FIRST_SHARD not in self.disk.own:
            self.disk.own[FIRST_SHARD] = self.disk.own.pop(DATA_GROUP)


class _Cluster(ConvertingCluster):
    """A cluster of an engine that gains one shard, which doesn't split."""

    _watch_type, _host_type, _client_type = _Checker, _Host, OwnShardClient
    _extra_features = IS_THREADED | SINGLE_GROUP | GAINS_SHARDS

    def __init__(self, nodes: int, sharding: Sharding, **options: Any) -> None:
        options["machine"] = EngineShardSubject(EngineKind.of_seed(options["seed"]))
        super().__init__(nodes, replace(sharding, shard_count=1, split_bytes=0, adaptive=False, auto=False), **options)

    def revive(self) -> None:
        """Also call off the power failures that haven't happened yet, after which nothing would start their nodes."""
        for host in self.hosts.values():
            cast(_Host, host).cuts_before_passing = 0
        super().revive()


class EngineConversionRun(ConversionRun):
    """A ConversionRun whose machines run as tasks, and keep their own files."""

    counted = (*(kind for kind in ConversionRun.counted if kind not in RESHARDING_COUNTERS), "cut_before_passing_files")
    cluster_type = _Cluster

    def inject_faults(self) -> None:
        """Choose the nodes that lose power before they pass their files on, and run the other faults."""
        random = self.cluster.clock.random("passing files")
        for host in self.cluster.hosts.values():
            cast(_Host, host).cuts_before_passing = random.random() < 0.2
        super().inject_faults()
