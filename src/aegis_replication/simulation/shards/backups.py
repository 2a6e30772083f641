"""Backups of a simulated sharded cluster, taken while its faults go on. Each must hold all shards as of one moment."""

from collections.abc import Generator, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard import backups as ask
from aegis_replication.simulation.operator import Operator
from aegis_replication.simulation.shards.cluster import ShardedCluster

FAULT_COUNTERS: Final = ("backup_taken", "backup_abandoned")

_Script: TypeAlias = Generator[Mapping[NodeId, ask.BackupRequest], dict[NodeId, bytes], None]
"""Yields a request for each of some nodes, and is sent the answers that came within a period. {} lets a period pass."""


class ShardBackupClient(Operator):
    """Takes one backup after another, as `Client.backup` does. At times it is slow, or dies during the pause."""

    def __init__(self, cluster: ShardedCluster) -> None:
        cluster.add_operator()  # the first one has other work
        index = 900 + len(cluster.operators)
        super().__init__(index, CATALOG_GROUP, cluster.clock, lambda: cluster.nodes, cluster._send)
        cluster.operators[index], self._cluster = self, cluster
        self._nodes_by_request: dict[int, NodeId] = {}  # by the number of the request
        self._answers: dict[NodeId, bytes] = {}
        self._script: _Script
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
        self._clock.after(self._cluster.period_ms, self._end_round, self._answers)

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
        applied = {part.group: cluster.watch.machines[part.group].last_checked_index for _, part in shards}
        states = {part.group: self._read_replica_state(node, part.group) for node, part in shards}
        resumed = yield dict.fromkeys(leaders, ask.Resume(number))
        for node in leaders:
            _decode_answer(resumed, node, None)
        ask.check_coverage(part for _, part in parts)
        for node, part in shards:
            if part.meta.index < applied[part.group]:
                detail = f"shard {part.group} ends at {part.meta.id}, and had applied entry {applied[part.group]}"
                raise InvariantBroken("a backup is of one moment", detail)
            state = b""
            while data := _decode_answer(
                (yield {node: ask.Read(number, part.group, len(state))}), node, ask.Chunk
            ).data:
                state += data
            if state != states[part.group]:
                raise InvariantBroken("a backup is of one moment", f"shard {part.group} changed while it was read")
        cluster.faults["backup_taken"] += 1

    def _read_replica_state(self, node: NodeId, shard: GroupId) -> bytes:
        """Return the state of a replica, all at once. Raises Unavailable if there is none."""
        host = self._cluster.hosts[node]
        if not host.is_up or shard not in host.engine.replicas or host.replica(shard).halted:
            raise Unavailable(f"{node} has lost shard {shard}")
        return b"".join(host.replica(shard).machine.freeze())


def _decode_answer(answers: Mapping[NodeId, bytes], node: NodeId, result: Any) -> Any:
    """Return the answer of `node` as a value of the type `result`. Raises Unavailable if there is none."""
    if node not in answers:
        raise Unavailable(f"{node} has refused, or is silent")
    return msgspec.msgpack.decode(answers[node], type=result)
