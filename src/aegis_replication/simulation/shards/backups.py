"""Backups of a simulated sharded cluster, taken while its faults go on. Each must hold all shards as of one moment."""

from collections.abc import Generator, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, LogIndex, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard import backups as ask
from aegis_replication.simulation.operator import Operator
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.state_machine.base import Machine

FAULT_COUNTERS: Final = ("backup_taken", "backup_abandoned")

_Script: TypeAlias = Generator[Mapping[NodeId, ask.BackupRequest], dict[NodeId, bytes]]
"""Yields a request for each of some nodes, and is sent the answers that came within a period. {} lets a period pass."""


class ShardBackupClient(Operator):
    """Takes one backup after another, as `Client.backup` does. At times it is slow, or dies during the pause."""

    def __init__(self, cluster: ShardedCluster, *, read_ms: float = 0.0) -> None:
        """`read_ms` is how much longer than a period the client waits for a chunk."""
        cluster.add_operator()  # the first one has other work
        index = 900 + len(cluster.operators)
        super().__init__(index, CATALOG_GROUP, cluster.clock, lambda: cluster.nodes, cluster._send)
        cluster.operators[index], self._cluster = self, cluster
        self._nodes_by_request: dict[int, NodeId] = {}  # by the number of the request
        self._answers: dict[NodeId, bytes] = {}
        self._script: _Script
        self._read_ms = read_ms
        self._expected: dict[GroupId, bytes] = {}  # the state that each part of the current attempt must hold
        self.until_ms = 0.0  # no attempt begins after this time

    def begin(self, duration_ms: float) -> None:
        """Take backups for `duration_ms`."""
        self.until_ms, self._script = self._clock.now_ms + duration_ms, self._backup_loop()
        self._send_round(next(self._script))

    def _send_round(self, requests: Mapping[NodeId, ask.BackupRequest]) -> None:
        """Send a round of requests."""
        self._nodes_by_request, self._answers = {}, {}
        for node, request in requests.items():
            self._attempt_number += 1
            self._nodes_by_request[self._attempt_number] = node
            body = msgspec.msgpack.encode(request)
            self._send(self.site, node, wire.encode_request(wire.SHARD_BACKUP, self.group, self._attempt_number, body))
        extra_ms = self._read_ms if any(isinstance(each, ask.Read) for each in requests.values()) else 0.0
        self._clock.after(self._cluster.period_ms + extra_ms, self._end_round, self._answers)

    def receive(self, packet: bytes) -> None:
        """Take a node's reply."""
        number, status, body = wire.decode_reply(packet[4:])
        if node := self._nodes_by_request.pop(number, None):
            if status == wire.OK:
                self._answers[node] = body
            if not self._nodes_by_request:
                self._end_round(self._answers)

    def _end_round(self, answers: dict[NodeId, bytes]) -> None:
        """Give the script the answers of a round, unless it has got them."""
        if answers is self._answers:
            with suppress(StopIteration):
                self._send_round(self._script.send(answers))

    def _backup_loop(self) -> _Script:
        """Make one attempt after another."""
        while self._clock.now_ms < self.until_ms:
            number = self._random.getrandbits(63)
            with suppress(Unavailable):
                yield from self._attempt_backup(number)
            yield {}
            yield dict.fromkeys(self._nodes(), ask.Release(number))

    def _attempt_backup(self, number: int) -> _Script:
        """Take one backup and check it. Raises Unavailable if a node refuses or is silent."""
        cluster, random = self._cluster, self._random
        found = yield dict.fromkeys(self._nodes(), ask.Find(number))
        leaders = ask.choose_leaders({node: _decode_answer(found, node, ask.Leading) for node in found})
        pause_ms, is_slow = random.choice((20, ask.PAUSE_MS)), random.random() < 0.3
        parts: list[tuple[NodeId, ask.Part]] = []
        for nodes in ([*leaders][:1], [*leaders][1:]) if is_slow else (leaders,):
            if parts:
                yield {}
            paused = yield {node: ask.Pause(number, leaders[node], pause_ms) for node in nodes}
            parts += [(node, part) for node in nodes for part in _decode_answer(paused, node, list[ask.Part])]
        if random.random() < 0.1:
            cluster.faults["backup_abandoned"] += 1
            return
        shards = [(node, part) for node, part in parts if part.group != CATALOG_GROUP]
        committed = {part.group: len(cluster.watch.agreement[part.group].committed) for _, part in shards}
        for node, part in shards:
            self._expect(node, part)
        resumed = yield dict.fromkeys(leaders, ask.Resume(number))
        for node in leaders:
            _decode_answer(resumed, node, None)
        ask.check_coverage(part for _, part in parts)
        for node, part in shards:
            if part.meta.index < committed[part.group]:
                detail = f"shard {part.group} ends at {part.meta.id}, and had committed entry {committed[part.group]}"
                raise InvariantBroken("a backup is of one moment", detail)
            state = b""
            while data := _decode_answer(
                (yield {node: ask.Read(number, part.group, len(state))}), node, ask.Chunk
            ).data:
                state += data
            if state != self._expected[part.group]:
                detail = f"shard {part.group} isn't in its state after entry {part.meta.id}"
                raise InvariantBroken("a backup is of one moment", detail)
        cluster.faults["backup_taken"] += 1

    def _expect(self, leader: NodeId, part: ask.Part) -> None:
        """Record the leader's state at the index of `part`. A storage engine may get there later."""

        def follow(node: NodeId, index: LogIndex, machine: Machine) -> None:
            """Record a state on the way to that index."""
            if node == leader and index <= part.meta.index:
                self._expected[part.group] = b"".join(machine.freeze())

        cluster = self._cluster
        self._expected[part.group] = self._read_replica_state(leader, part.group)
        if (replica := cluster.hosts[leader].replica(part.group)).commands.tasks is not None:
            cluster.watch.machines[part.group].on_state = follow
            cluster.faults["backup_ahead_of_engine"] += replica.applied < part.meta.index

    def _read_replica_state(self, node: NodeId, shard: GroupId) -> bytes:
        """Return the state of a replica, all at once. Raises Unavailable if there is none."""
        host = self._cluster.hosts[node]
        if not host.is_up or shard not in host.groups.replicas or host.replica(shard).halted:
            raise Unavailable(f"{node} has lost shard {shard}")
        return b"".join(host.replica(shard).machine.freeze())


def _decode_answer(answers: Mapping[NodeId, bytes], node: NodeId, result: Any) -> Any:
    """Return the answer of `node` as a value of the type `result`. Raises Unavailable if there is none."""
    if node not in answers:
        raise Unavailable(f"{node} has refused, or is silent")
    return msgspec.msgpack.decode(answers[node], type=result)
