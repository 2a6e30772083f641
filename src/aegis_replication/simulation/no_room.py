"""The scenarios "no-room" and "no-room-shards": nodes lose and regain their room, and restart meanwhile."""

from random import Random
from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.groups.room import PLENTY_BYTES
from aegis_replication._core.replica.events import RoomMeasured
from aegis_replication.errors import InvariantBroken, OutcomeUnknown
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.workload import put_request

_SHORT: Final = RoomMeasured(-PLENTY_BYTES, "simulated")  # more than any snapshot gives back
_ROUNDS: Final = 4
_VALUE: Final = bytes(70_000)  # whose deletion is worth a snapshot
_MEASURE_EVERY_MS: Final = 250.0
_MEASUREMENTS: Final = 7  # in each round, which suffice for a report and an early snapshot
_REFUSED_MS: Final = 1_000.0  # for which a write is tried


class NoRoomRun(Run):
    """A group takes data if and only if a majority has room. It always takes deletes, and saves after large ones."""

    counted = ("no_room", "growth_refused")

    def __init__(self, seed: int, options: Options) -> None:
        self._random = Random(f"{seed}/no room")
        self.cluster = (
            ShardedCluster(3, Sharding(shard_count=options.shards), seed=seed)
            if options.shards
            else Cluster(self._random.choice((3, 3, 4, 5)), seed=seed)
        )

    def start(self) -> None:
        """Write the keys that are deleted later."""
        self.cluster.recover()
        for number in range(_ROUNDS):
            self.cluster.put(f"old/{number}", _VALUE)

    def inject_faults(self) -> None:
        """In each round, take the room of some nodes, restart some, and then delete a key and write one."""
        cluster, random = self.cluster, self._random
        for number in range(_ROUNDS):
            short = random.sample(cluster.nodes, random.randint(0, len(cluster.nodes)))
            cluster.faults["no_room"] += len(short)
            for node in random.sample(cluster.nodes, random.choice((0, 1, len(cluster.nodes)))):
                cluster.crash(node)
            cluster.recover()
            self._measure(short)
            self._check_delete(b"old/%d" % number, short)
            self._check_idle(short)
            has_room = len(cluster.nodes) - len(short) > len(cluster.nodes) // 2
            if self._try_put(b"new/%d" % number) != has_room:
                what = "refuses" if has_room else "takes"
                raise InvariantBroken("data needs a majority with room", f"{short} lack room, and the group {what} it")
            cluster.faults["growth_refused"] += not has_room

    def _measure(self, short: list[NodeId]) -> None:
        """Let time pass, in which the nodes `short` find that they lack room, and the others that they have plenty."""
        for _ in range(_MEASUREMENTS):
            for node, host in self.cluster.hosts.items():
                host.process.queue_event(_SHORT if node in short else RoomMeasured(PLENTY_BYTES))
            self.cluster.run(_MEASURE_EVERY_MS)

    def _check_delete(self, key: bytes, short: list[NodeId]) -> None:
        """Delete `key`, and check that each node without room then saves a snapshot without it."""
        cluster, group = self.cluster, self.cluster.group_of(key)
        try:
            cluster.delete(key)
        except OutcomeUnknown:
            raise InvariantBroken("deletes need no room", f"no delete succeeds while {short} lack room") from None
        index = cluster.hosts[cluster.leader(group)].replica(group).applied
        self._measure(short)
        for node in short:
            newest = cluster.hosts[node].replica(group).snapshots.newest
            if newest is None or newest.index < index:
                raise InvariantBroken("deletes give room back", f"{node} has no snapshot of entry {index}")

    def _check_idle(self, short: list[NodeId]) -> None:
        """Delete an absent key, and check that no node without room saves a snapshot for that."""
        cluster, group = self.cluster, self.cluster.group_of(b"absent")
        before = {node: cluster.hosts[node].replica(group).snapshots.newest for node in short}
        cluster.delete(b"absent")
        self._measure(short)
        for node in short:
            if cluster.hosts[node].replica(group).snapshots.newest != before[node]:
                raise InvariantBroken("early snapshots are worthwhile", f"{node} has saved one that frees nothing")

    def _try_put(self, key: bytes) -> bool:
        """Write `key`, and return whether the group has taken it."""
        try:
            self.cluster.ask(put_request(self.cluster.group_of(key), key, b"value"), within_ms=_REFUSED_MS)
        except OutcomeUnknown:
            return False
        return True

    def heal(self) -> None:
        """Give all nodes room."""
        self._measure([])

    def check(self) -> None:
        """Check that writes have resumed, and check the states and the history."""
        self.cluster.put("key", "last")
        self.cluster.recover()
        self.cluster.check()
