"""Faults in snapshot transfers: lagging followers, crashes of either end, cut links, corrupt chunks, new snapshots."""

from random import Random
from struct import unpack_from
from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol import wire
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.faults.bit_rot import BitRot
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host, running

_META_LENGTH_OFFSET: Final = 33  # offset of the last header field of an INSTALL_SNAPSHOT packet
_DATA_BASE_OFFSET: Final = 37  # offset of the data, not counting the metadata
_POLL_INTERVAL_MS: Final = 1.0
_POLLS_MAX: Final = 1500  # polling steps to wait for a transfer to begin

FAULT_COUNTERS: tuple[str, ...] = (
    "follower_left_behind",
    "sender_died",
    "receiver_died",
    "transfer_cut",
    "chunk_damaged",
    "snapshot_in_transfer",
)


class TransferPlan(msgspec.Struct, frozen=True):
    """The snapshot transfer faults of one run."""

    is_active: bool = False
    damaged: float = 0.0  # fraction of the chunks with a flipped bit
    bytes_per_second: int = 0  # of virtual time


def draw_transfer_plan(random: Random) -> TransferPlan:
    """Draw a TransferPlan. Half of the runs have no transfer faults."""
    if random.random() < 0.5:
        return TransferPlan(bytes_per_second=random.choice((0, 100_000)))
    return TransferPlan(
        is_active=True,
        damaged=random.choice((0.0, 0.05, 0.3)),
        bytes_per_second=random.choice((0, 5_000, 20_000)),
    )


def with_transfer_settings(config: RaftConfig, plan: TransferPlan) -> RaftConfig:
    """Return `config` with the plan's rate limit and, if the plan is active, aggressive log compaction."""
    config = config.replace(snapshot_bytes_per_second=plan.bytes_per_second)
    return config.replace(snapshot_threshold=12, trailing_entries=0) if plan.is_active else config


def rate_limited_transfer_ms(cluster: Cluster) -> float:
    """Return how long the running snapshot transfers take from their start at the rate limit; 0 without a limit."""
    return sum(
        1000.0 * transfer.total_bytes / rate
        for host in cluster.hosts.values()
        if host.is_up
        for replica in host.groups.replicas.values()
        if (rate := replica.raft.config.snapshot_bytes_per_second)
        for transfer in replica.sending.transfers.values()
    )


class TransferFaults(Injector):
    """Makes a follower lag, and injects a fault during the snapshot transfer that catches it up."""

    def __init__(self, cluster: Cluster, plan: TransferPlan, random: Random, rot: BitRot) -> None:
        super().__init__(cluster, random)
        self._plan, self._bit_rot = plan, rot
        self._bit_rot_random = cluster.clock.random("rot in what is sent")
        self._snapshot_random = cluster.clock.random("snapshots in transfers")

    def begin(self) -> None:
        """Start injecting faults, if the plan is active."""
        if self._plan.is_active:
            self._cluster.network.spoil = self._corrupt_chunk
            self._schedule_next_fault()
            self._schedule_corruption()
            self._request_snapshots()

    def stop(self) -> None:
        """Stop injecting faults."""
        super().stop()
        self._cluster.network.spoil = None

    def _schedule_next_fault(self) -> None:
        self._later(self._random.expovariate(1.0) * 100.0, self._make_follower_lag)

    def _schedule_corruption(self) -> None:
        """Schedule the corruption of a node's snapshot, which forces a transfer."""
        self._later(self._bit_rot_random.expovariate(1.0) * 1500.0, self._corrupt_snapshot)

    def _corrupt_snapshot(self) -> None:
        self._bit_rot.corrupt_snapshots(self._bit_rot_random)
        self._schedule_corruption()

    def _request_snapshots(self) -> None:
        """Ask the replicas that send a snapshot to discard their logs, as `aegis snapshot take` does, now and then."""
        for host in running(self._cluster.hosts):
            for replica in host.groups.replicas.values():
                if replica.sending.transfers:
                    newest = replica.snapshots.newest
                    is_covered = newest is not None and self._snapshot_random.random() < 0.5
                    replica.snapshots.discard_log(newest.index if newest and is_covered else replica.applied)
                    host.process.on_store_changed()
                    self._cluster.faults["snapshot_in_transfer"] += 1
        self._later(self._snapshot_random.expovariate(1.0) * 60.0, self._request_snapshots)

    def _make_follower_lag(self) -> None:
        """Pause a follower while the other nodes compact the entries that it needs."""
        following = [host for host in self._cluster.hosts.values() if host.is_up and not host.leads]
        if not following:
            self._schedule_next_fault()
            return
        host = self._random.choice(following)
        host.pause()
        timeout_ms = host.settings.config.election_timeout_max_ms
        self._later(timeout_ms * self._random.uniform(2.0, 8.0), self._resume_follower, host.node)

    def _resume_follower(self, node: NodeId) -> None:
        self._cluster.resume(node)
        if self._bit_rot_random.random() < 0.6:
            self._bit_rot.corrupt_cached_snapshot(self._bit_rot_random)
        self._inject_after_bytes_sent(node, _POLLS_MAX, self._random.choice((1, 1, 200, 500)))

    def _inject_after_bytes_sent(self, node: NodeId, polls_left: int, bytes_sent: int) -> None:
        """Wait until `bytes_sent` bytes of a snapshot have been sent to `node`, then inject a fault."""
        for host in self._cluster.hosts.values():
            replicas = host.groups.replicas.values() if host.is_up else ()
            if any(each.sending.sent_bytes(node) >= bytes_sent for each in replicas):
                self._cluster.faults["follower_left_behind"] += 1
                self._inject(host, self._cluster.hosts[node])
                self._schedule_next_fault()
                return
        if polls_left and self._cluster.hosts[node].is_up:
            self._later(_POLL_INTERVAL_MS, self._inject_after_bytes_sent, node, polls_left - 1, bytes_sent)
        else:
            self._schedule_next_fault()

    def _inject(self, sender: Host, receiver: Host) -> None:
        cluster, random = self._cluster, self._random
        what = random.choice(("sender_died", "receiver_died", "transfer_cut"))
        if what == "transfer_cut":
            cluster.network.split([sender.node], [receiver.node])
            self._later(random.uniform(5.0, 800.0), self._heal, sender.node, receiver.node)
        else:
            victim = sender if what == "sender_died" else receiver
            cluster.crash(victim.node, losing=random.choice(("nothing", "some", "unsynced")))
        cluster.faults[what] += 1

    def _heal(self, one: NodeId, other: NodeId) -> None:
        self._cluster.network.mend(one, other)
        self._cluster.network.mend(other, one)

    def _corrupt_chunk(self, packet: bytes) -> bytes:
        """Flip a bit in the data of some chunks. Corruption elsewhere in a packet would be detected at once."""
        if packet[4] != wire.INSTALL_SNAPSHOT or self._random.random() >= self._plan.damaged:
            return packet
        first = _DATA_BASE_OFFSET + unpack_from("<I", packet, _META_LENGTH_OFFSET)[0]
        at = self._random.randrange(first, len(packet))
        self._cluster.faults["chunk_damaged"] += 1
        return packet[:at] + bytes([packet[at] ^ (1 << self._random.randrange(8))]) + packet[at + 1 :]
