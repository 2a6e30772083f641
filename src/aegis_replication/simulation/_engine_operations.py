"""The scenario "engine-operations": long replays, a halted shard, and backups beside slow commands.

Each run has one of these, on a calm network, so that no other fault excuses a wrong leader or a late answer.
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf
from random import Random
from typing import Any, Final

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.peer_info import IS_THREADED
from aegis_replication._core.consensus.timeouts import RETRY_PAUSE_TIMEOUTS
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication.errors import InvariantBroken, OutcomeUnknown, Unavailable
from aegis_replication.shard.backups import PAUSE_MS
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation._engines import EngineKind, EngineShardSubject
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.host import Host, running
from aegis_replication.simulation.own_disk import own_disk
from aegis_replication.simulation.shards.backups import ShardBackupClient
from aegis_replication.simulation.shards.clients import key_in
from aegis_replication.simulation.shards.own_machines import OwnShardChecker, OwnShardCluster
from aegis_replication.simulation.workload import Ask, Client, put_request

_PERIOD_MS: Final = 300.0
_CONFIG: Final = RaftConfig(election_timeout=(200, _PERIOD_MS), heartbeat_interval=66)
_PROMPT_MS: Final = 8 * _PERIOD_MS  # enough for an election, and less than a replay
_PATIENT_MS: Final = 200 * _PERIOD_MS
_REPLAYED_ENTRIES: Final = 20
_REPLAY_ENTRY_SECONDS: Final = 0.25  # too short to count as stuck, which would also keep a replica from leading
_LAG_ENTRIES_MAX: Final = 3  # which any follower may have


class _Checker(OwnShardChecker):
    """Also checks who takes the lead. It judges a replay by the engine's files, not by what the replica says."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.replay_ends: dict[tuple[NodeId, GroupId], LogIndex] = {}  # what the shard had applied at the restart

    def on_effects(self, host: Host, effects: Effects) -> None:
        """Check effects that are about to be carried out, and the first election that a restarted replica wins."""
        for change in effects.changes:
            if change.role == "leader" and (end := self.replay_ends.pop((host.node, change.group), 0)):
                self._check_new_leader(host, change.group, end)
        super().on_effects(host, effects)

    def _check_new_leader(self, host: Host, shard: GroupId, replay_end: LogIndex) -> None:
        """Check that a new leader has finished its replay, or that no up-to-date voter could have had its vote."""
        lag = replay_end - own_disk(host.disk, shard).state.index
        if lag <= _LAG_ENTRIES_MAX:
            return
        before_no_op = host.replica(shard).raft.log.last_index - 1
        for other in running(self.hosts):
            has_log = other.replica(shard).raft.log.last_index >= before_no_op
            if has_log and own_disk(other.disk, shard).state.index >= replay_end:
                detail = f"{host.node} leads shard {shard} with {lag} entries to replay, and {other.node} has none"
                raise InvariantBroken("a replaying replica leads only as a last resort", detail)
        host.disk.faults["led_as_last_resort"] += 1


class _Cluster(OwnShardCluster):
    """A cluster whose tasks are slow only on request, and which records its nodes' refusals."""

    _watch_type, _extra_features = _Checker, IS_THREADED
    watch: _Checker

    def __init__(self, seed: int, shards: int) -> None:
        self.refusals: dict[NodeId, bytes] = {}  # the body of the last NOT_LEADER reply of each node
        subject = EngineShardSubject(EngineKind.of_seed(seed))
        super().__init__(3, Sharding(shard_count=shards), subject, seed=seed, config=_CONFIG, segment_bytes=64 * 1024)

    def start(self, node: NodeId) -> None:
        """Start a node whose tasks are all fast."""
        super().start(node)
        self.hosts[node].process.tasks.slow_share = 0.0

    def _deliver(self, source: str, target: str, packet: bytes) -> None:
        if source in self.hosts and not self.hosts[source].is_up:
            return  # a heartbeat after its connection's end would delay the election by an engine's long timeout
        if target.startswith("#"):
            _, status, body = wire.decode_reply(packet[4:])
            if status == wire.NOT_LEADER:
                self.refusals[source] = body
        super()._deliver(source, target, packet)


class EngineOperationsRun(Run):
    """Three nodes with shards of a storage engine go through a replay, a halt or a backup."""

    counted = (
        *("long_replay", "leader_lost_in_replay", "led_as_last_resort", "shard_halted", "served_beside_halted"),
        *("backup_taken", "backup_ahead_of_engine", "backup_abandoned"),
    )
    cluster: _Cluster

    def __init__(self, seed: int, options: Options) -> None:
        self._random = Random(f"{seed}/engine operations")
        self.cluster = _Cluster(seed, options.shards)
        self._shards = [shard.id for shard in self.cluster.ranges]

    def start(self) -> None:
        """Wait until the cluster has formed."""
        self.cluster.recover()

    def inject_faults(self) -> None:
        """Run one episode. Any twenty consecutive seeds have each with each kind of engine."""
        episodes = (self._replay, self._halt, self._replay, self._back_up, self._replay)
        episodes[self.cluster.seed % len(episodes)]()

    def heal(self) -> None:
        """Make all commands fast, start all nodes, and wait until the cluster is at rest."""
        self.cluster.watch.replay_ends.clear()
        for client in self.cluster.clients.values():
            if client.pending and not client.stopped:  # it is pinned to a node that may never lead again
                client.crash()
        for host in running(self.cluster.hosts):
            host.process.tasks.command_seconds, host.process.tasks.is_batching = 0.0, True
        self.cluster.recover()

    def check(self) -> None:
        """Check that each shard takes writes, and check the states and the history."""
        for shard in self._shards:
            self._write(shard, "after healing")
        self.cluster.recover()  # an engine is ahead of its replica's applied index until its task has answered
        self.cluster.check()

    def _replay(self) -> None:
        """Restart a node with a slow replay, and often take its shard's leader away meanwhile."""
        cluster, random = self.cluster, self._random
        shard, node = random.choice(self._shards), random.choice(cluster.nodes)
        self._restart_with_replay(node, shard)
        # A node that has heard no leader can't tell that the others haven't restarted too. It may win, and hand over.
        if cluster.current_leader(shard) is not None and random.random() < 0.75:
            cluster.watch.replay_ends[node, shard] = cluster.watch.machines[shard].last_checked_index
            cluster.run(random.uniform(1.0, 3.0) * _PERIOD_MS)
        if random.random() < 0.75:
            self._crash_leader(shard, node)
        self._await(lambda: cluster.current_leader(shard) is not None, f"shard {shard} has no leader")
        # A replaying leader hands over after a pause. Under another leader, the placement may want the lead back.
        cluster.run((RETRY_PAUSE_TIMEOUTS if cluster.leader(shard) == node else 2) * _PERIOD_MS)
        self._write(shard, f"while {node} replays")

    def _restart_with_replay(self, node: NodeId, shard: GroupId) -> None:
        """Crash a node before or after many writes, and start it with an engine that applies them slowly."""
        cluster = self.cluster
        if self._random.random() < 0.5:
            cluster.crash(node)
        for _ in range(_REPLAYED_ENTRIES):
            self._write(shard, "before a replay")
        cluster.crash(node, losing="unsynced")
        cluster.start(node)
        tasks = cluster.hosts[node].process.tasks
        tasks.command_seconds, tasks.is_batching = _REPLAY_ENTRY_SECONDS, False
        cluster.faults["long_replay"] += 1

    def _crash_leader(self, shard: GroupId, replaying: NodeId) -> None:
        """Crash the leader of a shard. Sometimes only the node `replaying` has its last entry."""
        cluster = self.cluster
        if (leader := cluster.leader(shard)) == replaying:
            return
        if self._random.random() < 0.25:
            (third,) = set(cluster.nodes) - {leader, replaying}
            cluster.cut(leader, third)
            cluster.send(self._key(shard), "last", at=leader)
            cluster.run(_PERIOD_MS / 4)
        cluster.crash(leader)
        cluster.faults["leader_lost_in_replay"] += 1

    def _halt(self) -> None:
        """Make a command raise in all replicas of a shard, call each of them, and restart their nodes."""
        cluster, shard = self.cluster, self._random.choice(self._shards)
        for node in cluster.nodes:
            cluster.watch.own_machines[node, shard].will_raise = True
        with suppress(OutcomeUnknown):
            cluster.ask(self._draw_write(shard), within_ms=_PERIOD_MS)
        self._await(lambda: len(cluster.halted_replicas()) == len(cluster.nodes), "a replica lacks a committed command")
        cluster.faults["shard_halted"] += 1
        rafts = [host.replica(shard).raft for host in cluster.hosts.values()]
        self._await(lambda: not any(raft.leader for raft in rafts), "a halted shard still names a leader")
        for node in cluster.nodes:
            self._check_halt_is_explained(node, shard)
        for client in cluster.clients.values():
            client.crash()  # or it would keep asking its node for a session
        for other in self._shards:
            if other != shard:
                self._write(other, "beside a halted one")
                cluster.faults["served_beside_halted"] += 1
        for node in cluster.nodes:
            cluster.restart(node)

    def _check_halt_is_explained(self, node: NodeId, shard: GroupId) -> None:
        """Check that a halted replica refuses a command, query or replica read with the type of its handler's error."""
        cluster, random = self.cluster, self._random
        cluster.refusals.clear()
        with suppress(Unavailable):
            if random.random() < 0.5:
                cluster.send(self._key(shard), f"to {node}", at=node)
                cluster.run(_PERIOD_MS / 5)
            else:
                cluster.get(self._key(shard), at=node, anywhere=random.random() < 0.5, within_ms=_PERIOD_MS / 5)
        if b"raised RuntimeError" not in (refusal := cluster.refusals.get(node, b"")):
            raise InvariantBroken("callers learn why a shard has halted", f"{node} says {refusal!r} of shard {shard}")

    def _back_up(self) -> None:
        """Take a backup while the engines are busy with batches that each outlast its pause."""
        cluster, seconds = self.cluster, self._random.uniform(1.1, 1.6) * PAUSE_MS / 1000.0
        for host in cluster.hosts.values():
            host.process.tasks.command_seconds = seconds
        client = cluster.add_client(1, self._choose_write, pause_ms=_PERIOD_MS, timeout_ms=_PROMPT_MS, depth=10)
        client.without_session = 0.5
        client.begin()
        cluster.run(3 * _PERIOD_MS)
        backups = ShardBackupClient(cluster, read_ms=_PATIENT_MS)
        backups.begin(inf)
        self._await(lambda: cluster.faults["backup_taken"] > 0, "no backup succeeds beside slow commands")
        backups.until_ms, client.stopped = 0.0, True

    def _key(self, shard: GroupId) -> bytes:
        """Return one of a few keys of `shard`."""
        return key_in(self.cluster.ranges, shard, b"%d/" % self._random.randrange(4))

    def _draw_write(self, shard: GroupId) -> Ask:
        """Return a write of a unique value to `shard`."""
        return put_request(shard, self._key(shard), b"%x" % self._random.getrandbits(48))

    def _choose_write(self, client: Client, random: Random) -> Ask:
        """Return a write to any shard."""
        return self._draw_write(random.choice(self._shards))

    def _write(self, shard: GroupId, when: str) -> None:
        """Write to a shard. Raises InvariantBroken unless it answers promptly."""
        try:
            self.cluster.ask(self._draw_write(shard), within_ms=_PROMPT_MS)
        except OutcomeUnknown:
            raise self.cluster.not_live(f"shard {shard} takes no write {when}", _PROMPT_MS) from None

    def _await(self, is_true: Callable[[], bool], failure: str) -> None:
        """Let time pass until `is_true()`. Raises InvariantBroken with the text `failure` if that takes too long."""
        try:
            self.cluster.wait_until(is_true, failure, within_ms=_PATIENT_MS)
        except Unavailable:
            raise self.cluster.not_live(failure, _PATIENT_MS) from None
