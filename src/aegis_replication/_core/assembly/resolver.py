"""The steps that shard leaders take for each other: resolving abandoned transactions, and announcements."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from math import inf
from random import Random
from typing import Final

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.keys.shards.announcements import Announcement, announcements_of
from aegis_replication._core.keys.shards.replica import ShardReplica
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.internal_callers import RESOLVER_CONNECTION
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Requested
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication._core.transactions import resolution
from aegis_replication._core.transactions.commands import ABORT_AFTER_MS, Resolution
from aegis_replication._core.transactions.lock_waits import LockWaits
from aegis_replication.errors import UNDECODABLE
from aegis_replication.shard.reports import Settle
from aegis_replication.state_machine.commands import NO_SESSION, encode_command

CHECK_MS: Final = 100.0
"""The interval between scans of a node's unresolved transactions. Each scan resends the overdue steps."""

GRACE_MS: Final = 500.0
"""The extra time after its timeout that a transaction is left to its client, if no request waits for it."""

PENDING_MAX: Final = 1_024
"""The maximum number of resolution commands in flight on a node. Further ones are dropped and retried."""

_STEP_DECODER: Final = msgspec.msgpack.Decoder(Resolution | Announcement)


class Resolver:
    """Resolves overdue transactions in the shards that one node leads, and forwards the follow-up steps.

    It does the same for announcements. Steps travel between nodes as Settle messages, which have no reply.
    `touch` returns the node's replica of a shard, if it has one, and schedules it for `collect`.
    """

    def __init__(
        self,
        home: Replica,
        replicas: Mapping[GroupId, Replica],
        touch: Callable[[GroupId], Replica | None],
        saved: SavedCatalog,
        random: Random,
    ) -> None:
        self._home, self._replicas, self._touch, self._saved, self._random = home, replicas, touch, saved, random
        self.due_ms = inf  # of the next scan; infinite while nothing is unresolved
        # The commands that this node's replicas have yet to answer, by request number.
        self.pending: dict[int, tuple[GroupId, Resolution | Announcement]] = {}
        self._number = 0
        self._continuations: dict[int, Announcement] = {}  # of the pending steps of announcements

    def watch(self, replicas: Iterable[Replica], now_ms: float) -> None:
        """Schedule the next scan if any of `replicas` holds an unresolved transaction, or has to announce."""
        if self.due_ms == inf:
            for replica in replicas:
                if waits := _waits_if_unresolved(replica):
                    self.due_ms = min(self.due_ms, now_ms + CHECK_MS)
                    waits.update_ages(now_ms)
                if type(replica) is ShardReplica and replica.state.marks.unsealing:
                    self.due_ms = now_ms  # a write is waiting

    def scan(self, now_ms: float, effects: Effects) -> None:
        """Update the ages of all unresolved transactions, and send the first step for those that are overdue."""
        steps: list[resolution.Step] = []
        self.due_ms = inf
        for shard, replica in self._replicas.items():
            if type(replica) is ShardReplica and replica.state.marks.unsealing:
                self.due_ms = now_ms + CHECK_MS
                for announcement in announcements_of(shard, replica.state.marks) if replica.raft.is_leader else ():
                    self._announce(announcement, effects)
            if (waits := _waits_if_unresolved(replica)) is None:
                continue
            self.due_ms = now_ms + CHECK_MS
            waits.update_ages(now_ms)
            if waits.waiters:
                self._touch(shard)
            if replica.raft.is_leader:
                steps += _overdue(shard, waits)
        self._send(steps, effects)

    def on_message(self, shard: GroupId, message: Settle, effects: Effects) -> None:
        """Propose a resolution command if this node leads `shard`. Otherwise forward it while it has hops left."""
        replica = self._touch(shard)
        if replica is not None and replica.raft.is_leader:
            self._propose(replica, message.command, effects)
        elif message.hops > 0 and (target := self._next_hop(shard, replica)):
            effects.messages.append((target, shard, Settle(message.command, message.hops - 1)))

    def take_replies(self, effects: Effects) -> None:
        """Remove the replies to resolution commands from `effects`, and send the follow-up steps."""
        while packets := [packet for connection, packet in effects.replies if connection == RESOLVER_CONNECTION]:
            effects.replies[:] = [reply for reply in effects.replies if reply[0] != RESOLVER_CONNECTION]
            steps: list[resolution.Step] = []
            for packet in packets:
                number, status, body = wire.decode_reply(packet[wire.LENGTH.size :])
                shard, command = self.pending.pop(number)
                rest = self._continuations.pop(number, None)
                if status == wire.OK and rest is not None:
                    self._announce(rest, effects)
                elif status == wire.OK and not isinstance(command, Announcement):
                    steps += resolution.steps_after(shard, command, msgspec.msgpack.decode(body))
            self._send(steps, effects)

    def _send(self, steps: list[resolution.Step], effects: Effects) -> None:
        """Send steps towards the leaders of their shards."""
        for shard, command in resolution.commands_for(steps):
            if self._saved.catalog.has_merged(shard):  # it froze with no lock and no record, so its answer is known
                self._send(resolution.steps_after(shard, command, [False] * len(command.items)), effects)
            else:
                self.on_message(shard, Settle(msgspec.msgpack.encode(command)), effects)

    def _announce(self, announcement: Announcement, effects: Effects) -> None:
        """Send an announcement towards the leader of its next shard."""
        shard = announcement.destination(self._saved.catalog)
        self.on_message(shard, Settle(msgspec.msgpack.encode(announcement)), effects)

    def _next_hop(self, shard: GroupId, replica: Replica | None) -> NodeId | None:
        """Return a node that leads `shard`, or else one that holds it, a connected one if any is known; or None."""
        connected = self._home.raft.peer_infos.keys() - {self._home.node}
        if replica is not None and replica.raft.leader in connected:
            return replica.raft.leader
        placement = self._saved.catalog.placements.get(shard)
        holders = [node for node in placement.holders if node != self._home.node] if placement else []
        return self._random.choice([node for node in holders if node in connected] or holders) if holders else None

    def _propose(self, replica: Replica, encoded: bytes, effects: Effects) -> None:
        """Submit a resolution command to a leader replica, unless the same command is already pending there."""
        try:
            command = _STEP_DECODER.decode(encoded)
        except UNDECODABLE:
            return
        if len(self.pending) >= PENDING_MAX or (replica.group, command) in self.pending.values():
            return
        self._number += 1
        request = partial(Requested, RESOLVER_CONNECTION, self._number, wire.COMMAND, replica.group)
        if not isinstance(command, Announcement):
            self.pending[self._number] = (replica.group, command)
            replica.on_request(request(encode_command(NO_SESSION, 0, 0, command)), effects)
        elif type(replica) is ShardReplica:
            self.pending[self._number] = (replica.group, command)
            batch, rest = command.step(replica.group, catalog := self._saved.catalog)
            if rest is not None:
                self._continuations[self._number] = rest
            # With the catalog's generation, the step is refused if its keys have moved to another shard.
            generation = wire.GENERATION.pack(catalog.placements[replica.group].shard.generation)
            replica.on_routed(request(generation + encode_command(NO_SESSION, 0, 0, batch)), effects)


def _waits_if_unresolved(replica: Replica) -> LockWaits | None:
    """Return the lock waits of a replica that holds an unresolved transaction, and otherwise None."""
    waits = replica.commands.waits  # `lock_waits_of` would cost each turn of a shard two calls
    return waits if isinstance(waits, LockWaits) and (waits.intents.prepared or waits.intents.records) else None


def _overdue(shard: GroupId, waits: LockWaits) -> Iterator[resolution.Step]:
    """Yield the first resolution step for each transaction of a shard that has timed out."""
    awaited = {waiter.holder for waiter in waits.waiters}
    for transaction, intent in waits.intents.prepared.items():
        grace_ms = 0.0 if transaction in awaited else GRACE_MS
        if waits.age_ms(transaction) >= intent.prepare.abort_after_ms + grace_ms:
            yield resolution.decide_step(transaction, shard)
    for transaction, record in waits.intents.records.items():
        if waits.age_ms(transaction) < ABORT_AFTER_MS + GRACE_MS:
            break  # the others are younger
        yield from (resolution.resolve_step(transaction, other, is_committed=True) for other in record.untold)
