"""A node's part in a sharded backup: it pauses the groups that it leads, freezes their states, and serves them.

None of this is durable. After a crash, or a leader change during the pause, the client starts again.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Final
from zlib import crc32

import msgspec

from aegis_replication._base.ids import CATALOG_GROUP, GroupId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_invalid, reply_results, reply_with
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.errors import CorruptRecord, InvalidArgument, Unavailable
from aegis_replication.log import Kind
from aegis_replication.shard.backups import (
    KEPT_MS,
    Chunk,
    Find,
    Leading,
    Part,
    Pause,
    Read,
    Release,
    Resume,
    decode_backup_request,
)

BACKUPS_MAX: Final = 4
"""How many backups a node serves at a time. Each keeps the values in memory that are overwritten before it is read."""

CHUNK_BYTES: Final = 512 * 1024


class ShardBackups:
    """The backups that one node serves. `touch` returns a group's replica, and schedules it for `collect`."""

    def __init__(
        self, replicas: Mapping[GroupId, Replica], touch: Callable[[GroupId], Replica | None], saved: SavedCatalog
    ) -> None:
        self._replicas, self._touch, self._saved = replicas, touch, saved
        self.running: dict[int, _Backup] = {}
        self.due_ms = inf  # when the next pause or backup expires

    def on_request(self, body: bytes, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        """Answer a client's request, or keep it for `advance`."""
        try:
            request = decode_backup_request(body)
            backup = self.running.get(request.backup)
            if backup is not None:
                backup.kept_until_ms = now_ms + KEPT_MS
            match request:
                case Find():
                    reply_results([caller], [self._leading()], replies)
                case Release():
                    self._drop(request.backup, "the backup was released", replies)
                    reply_results([caller], [None], replies)
                case Pause() if backup is None:
                    self._pause(request, caller, now_ms)
                case Resume() if backup is not None and backup.caller is None:
                    self._resume(backup, caller)
                case Read() if backup is not None and request.group in backup.groups:
                    reply_results([caller], [backup.groups[request.group].read(request.offset)], replies)
                case _:
                    raise Unavailable("the node no longer has this backup, or is at another step of it")
        except InvalidArgument as error:
            replies.append(reply_invalid(caller, error))
        except Unavailable as error:
            replies.append(reply_with(caller, wire.DROPPED, str(error)))

    def _leading(self) -> Leading:
        """Return the groups of the cluster that this node leads and could freeze at once."""
        shards = tuple(self._saved.catalog.placements)
        held = [self._replicas[group] for group in (CATALOG_GROUP, *shards) if group in self._replicas]
        terms = {each.group: each.raft.term for each in held if each.raft.may_propose and not each.loading}
        return Leading(terms, shards)

    def _pause(self, request: Pause, caller: Caller, now_ms: float) -> None:
        """Pause the groups of a new backup. Raises Unavailable, and pauses none, unless this node leads them all."""
        if len(self.running) >= BACKUPS_MAX:
            raise Unavailable(f"{BACKUPS_MAX} other backups are in progress")
        if others := set(request.groups) - self._leading().terms.keys():
            raise Unavailable(f"group {min(others)} has another leader")
        replicas = filter(None, map(self._touch, dict.fromkeys(request.groups)))
        groups = {replica.group: FrozenGroup(replica) for replica in replicas}
        self.running[request.backup] = _Backup(groups, caller, now_ms + request.pause_ms, now_ms + KEPT_MS)
        for group in groups.values():
            group.replica.commands.pauses += 1
            group.begin_round()

    def _resume(self, backup: "_Backup", caller: Caller) -> None:
        """End the pause, and confirm with each majority that no other leader has written. Raises Unavailable."""
        self._end_pause(backup)
        for group in backup.groups.values():
            self._check_leader(group)
            group.check_unchanged()
            group.begin_round()
        backup.caller, backup.is_resumed = caller, True

    def _check_leader(self, group: "FrozenGroup") -> None:
        """Raise Unavailable unless this node has led the group since its pause began."""
        replica = group.replica
        if not (self._replicas.get(replica.group) is replica and replica.raft.may_propose) or not group.is_same_term:
            raise Unavailable(f"group {replica.group} has changed its leader")

    def _end_pause(self, backup: "_Backup") -> None:
        """Release the waiting commands, unless another backup still pauses them."""
        for group in backup.groups.values():
            self._touch(group.replica.group)
            if backup.paused_until_ms < inf:
                group.replica.commands.pauses -= 1
        backup.paused_until_ms = inf

    def _drop(self, number: int, why: str, replies: list[Reply]) -> None:
        """Drop a backup, and send the reason `why` to its waiting caller."""
        if backup := self.running.pop(number, None):
            self._end_pause(backup)
            if backup.caller is not None:
                replies.append(reply_with(backup.caller, wire.DROPPED, why))
        if not self.running:
            self.due_ms = inf

    def advance(self, now_ms: float, replies: list[Reply]) -> None:
        """End the pauses and backups that have expired, and answer the callers whose rounds are over."""
        for number, backup in list(self.running.items()):
            if now_ms >= backup.paused_until_ms:
                self._end_pause(backup)
            try:
                if now_ms >= backup.kept_until_ms:
                    raise Unavailable("the backup has expired")
                if backup.caller is not None:
                    self._answer_if_done(backup, backup.caller, replies)
            except (Unavailable, CorruptRecord) as error:
                self._drop(number, str(error), replies)
        times = [min(each.paused_until_ms, each.kept_until_ms) for each in self.running.values()]
        self.due_ms = min(times, default=inf)

    def _answer_if_done(self, backup: "_Backup", caller: Caller, replies: list[Reply]) -> None:
        """Answer a Pause or Resume once all its groups have ended their rounds. Raises Unavailable."""
        groups = backup.groups.values()
        for group in groups:
            self._check_leader(group)
            if group.part is None and group.is_round_over and not group.replica.commands.unapplied:
                group.freeze()
        if all(group.part is not None and group.is_round_over for group in groups):
            result: Any = None if backup.is_resumed else [group.part for group in groups]
            reply_results([caller], [result], replies)
            backup.caller = None


class _Backup(msgspec.Struct):
    """One attempt at a backup, on one node."""

    groups: dict[GroupId, "FrozenGroup"]
    caller: Caller | None  # waits for the answer to Pause or Resume
    paused_until_ms: float  # infinite once the pause has ended
    kept_until_ms: float
    is_resumed: bool = False


class FrozenGroup:
    """One group in one backup. Once frozen, it stays readable even if its replica changes or is closed."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._term, self._proposed = replica.raft.term, replica.proposals.proposed  # when the pause began
        self._round_index = self._offset = 0
        self.part: Part | None = None
        self._chunks: Iterator[Chunk] = iter(())

    @property
    def is_same_term(self) -> bool:
        """Whether the replica is in the term in which the pause began."""
        return self.replica.raft.term == self._term

    def begin_round(self) -> None:
        """Append an empty entry, whose commit proves that this replica was still the leader."""
        self._round_index = self.replica.raft.propose(Kind.NO_OP, b"").index

    @property
    def is_round_over(self) -> bool:
        """Whether the entry of the last round is applied."""
        return self.replica.applied >= self._round_index

    def check_unchanged(self) -> None:
        """Raise Unavailable if the replica has proposed a command since the pause began."""
        if self.replica.proposals.proposed != self._proposed:
            raise Unavailable(f"group {self.replica.group} resumed before all leaders had paused")

    def freeze(self) -> None:
        """Freeze the state as it is now."""
        replica = self.replica
        if replica.group == CATALOG_GROUP:
            generations = {shard.id: shard.generation for shard in catalog_of(replica.machine).shards}
        else:
            generations = {replica.group: shard_state_of(replica.machine).generation}
        self.part = Part(replica.group, replica.raft.snapshot_meta(), replica.size_bytes, generations)
        self._chunks = _chunks(replica.machine.freeze())

    def read(self, offset: int) -> Chunk:
        """Return the next chunk. Raises Unavailable unless it is the one at `offset`."""
        if self.part is None or offset != self._offset:
            raise Unavailable(f"byte {offset} of group {self.replica.group} isn't the next one")
        try:
            chunk = next(self._chunks, Chunk(b"", None))
        except CorruptRecord as error:
            self.part = None  # a later read must not mistake the lost pieces for the end
            raise Unavailable(error.what) from None
        self._offset += len(chunk.data)
        return chunk


def _chunks(pieces: Iterable[bytes]) -> Iterator[Chunk]:
    """Yield the pieces of a state, cut so that each chunk fits into a reply."""
    for piece in pieces:
        for start in range(0, len(piece), CHUNK_BYTES):
            end = start + CHUNK_BYTES
            yield Chunk(piece[start:end], crc32(piece) if end >= len(piece) else None)
