"""The scenario "crdt": five nodes must converge after packet loss, partitions, crashes and restored old disks."""

from random import Random
from typing import Any, Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication._core.objects.version_vectors import covers
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID, UpdateLedger
from aegis_replication.simulation.disk import DiskSpeed, Losing, SimulatedDisk
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.network import Weather
from aegis_replication.simulation.objects.clients import RandomObjectClient
from aegis_replication.simulation.objects.cluster import ObjectCluster

OBJECT_FAULT_COUNTERS: Final = (
    *("message_dropped", "message_duplicated", "message_delayed", "partition", "partition_one_way", "crash"),
    *("crash_in_call", "older_copy", "node_behind", "objects_copied", "objects_saved"),
    *("object_deleted", "objects_collected"),
)
"""Every kind of fault that the report of a run with objects counts."""

_NODE_COUNT: Final = 5
_CLIENT_COUNT: Final = 3
_NETWORK_CONDITIONS: Final = Weather(delay_mean_ms=4.0, drop=0.3, duplicate=0.1, straggle=0.05)
_DATA_LOSS_MODES: Final[tuple[Losing, ...]] = ("some", "unsynced", "beginning", "nothing")


class ObjectRun(Run):
    """One seed on a cluster whose clients update replicated objects."""

    counted = OBJECT_FAULT_COUNTERS
    cluster: ObjectCluster

    def __init__(self, seed: int, _: Options) -> None:
        random = self._random = Random(f"{seed}/objects")
        limits = ObjectLimits(
            history_bytes=random.choice((300, 1_500, 1_000_000)),
            message_bytes=random.choice((300, 1_000, 30_000)),
            snapshot_log_bytes=random.choice((2_000, 8_000, 1_000_000)),
            unflushed_bytes=random.choice((500, 1_000_000)),
            sessions=random.choice((2, 100, 100)),
            step_cost=random.choice((1, 4, 128)),
            collect_ms=random.choice((40.0, 200.0)),
            grace_ms=random.choice((0.0, 300.0)),
            garbage_dots=1,
            ended_actors=2,
        )
        self.cluster = ObjectCluster(
            _NODE_COUNT,
            limits,
            seed=seed,
            weather=_NETWORK_CONDITIONS,
            speed=DiskSpeed(random.choice((0.5, 3.0, 8.0))),
            flush_aside=random.random() < 0.5,
            segment_bytes=64 * 1024,
        )
        self._ledger = UpdateLedger()
        self._saved_disk_copy: tuple[NodeId, SimulatedDisk] | None = None
        self._faults_end_ms = random.uniform(4_000.0, 8_000.0)

    def start(self) -> None:
        """Start the clients, which stop by themselves when the faults end."""
        cluster = self.cluster
        for number in range(_CLIENT_COUNT):
            client = RandomObjectClient(cluster, self._ledger, cluster.clock.random(f"client {number}"))
            client.advance_script(client.work(self._faults_end_ms))

    def inject_faults(self) -> None:
        """Partition, crash and restore nodes at random intervals."""
        cluster, random = self.cluster, self._random
        while cluster.clock.now_ms < self._faults_end_ms:
            cluster.run(random.uniform(50.0, 600.0))
            self._start_nodes(0.6)
            if random.random() < 0.15:  # garbage is collected only while all members are reachable
                cluster.network.heal()
                self._start_nodes(1.0)
                cluster.run(1_500.0)
            random.choice((self._repartition, self._crash, self._crash, self._use_older_disk))(
                random.choice(cluster.nodes)
            )

    def heal(self) -> None:
        """Restore the network and start all nodes."""
        cluster = self.cluster
        cluster.heal()
        self._start_nodes(1.0)
        cluster.run(_NETWORK_CONDITIONS.straggle_max_ms + 500.0)  # the last requests arrive

    def check(self) -> None:
        """Check that all nodes become equal, and hold each acknowledged update that wasn't only on a replaced disk."""
        cluster = self.cluster
        seen, store = cluster.wait_converged(), cluster.objects("a").store
        gone = {actor for actor, number in cluster.destroyed_changes.items() if number > seen.get(actor, 0)}
        verdict = self._ledger.judge(
            store.find(*COUNTER_ID).replica.value(),
            store.find(*SET_ID).replica.value(),
            lambda marks: covers(seen, {actor: marks[actor] for actor in gone & marks.keys()}),
        )
        if verdict.why:
            raise InvariantBroken("acknowledged updates count once", verdict.why)

    def report_fields(self) -> dict[str, Any]:
        """Mark the report as that of a run with objects."""
        return {"crdt": True}

    def _start_nodes(self, share: float) -> None:
        """Start about this share of the nodes that are down, and call off power cuts that haven't happened."""
        for node, host in self.cluster.hosts.items():
            host.disk.cut_at = 0
            if not host.is_up and self._random.random() < share:
                self.cluster.start(node)

    def _repartition(self, node: NodeId) -> None:
        """Heal the previous partition, and usually create another."""
        cluster = self.cluster
        cluster.network.heal()
        others = self._random.sample([each for each in cluster.nodes if each != node], _NODE_COUNT - 1)
        match self._random.randrange(4):
            case 0:
                cluster.isolate(node)
            case 1:
                cluster.partition([node, others[0]], others[1:])
            case 2:
                for other in others[1:]:
                    cluster.cut(node, other)

    def _crash(self, node: NodeId) -> None:
        """Cut the power of a node at once or in one of its next calls to the disk, or that of all nodes."""
        cluster, random = self.cluster, self._random
        if random.random() < 0.5:
            disk = cluster.hosts[node].disk
            disk.cut_at = disk.calls + random.randint(1, 12)
            return
        for victim in cluster.nodes if random.random() < 0.1 else [node]:
            cluster.faults["crash"] += 1
            cluster.crash(victim, losing=random.choice(_DATA_LOSS_MODES))

    def _use_older_disk(self, node: NodeId) -> None:
        """Copy a node's disk, or put the last copy back."""
        if self._saved_disk_copy is None:
            self._saved_disk_copy = node, self.cluster.copy_disk(node)
        elif self._random.random() < 0.5:
            self.cluster.restore_disk_copy(*self._saved_disk_copy)
            self._saved_disk_copy = None
