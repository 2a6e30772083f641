"""The scenario "enable-shards": a cluster gains shards under load, with faults at each step of the conversion."""

from functools import partial
from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._core.protocol.management import EnableShards
from aegis_replication.simulation.conversion.cluster import ConvertingCluster
from aegis_replication.simulation.coordination.scenario import ShardedCoordinationRun
from aegis_replication.simulation.disk_store import DiskStoreRun
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.shards.host import ShardedHost
from aegis_replication.simulation.shards.scenario import ShardedRun

_STEP_FAULTS: Final = ("converter_crashed", "converter_cut_in_call", "converter_isolated", "converter_stalled")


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
