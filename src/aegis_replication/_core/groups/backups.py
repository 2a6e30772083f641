"""The backups that a node serves: it freezes the states of groups that it leads, and clients read them in chunks.

A backup is a read. It appends no entry, and needs no free space except for a storage engine's checkpoint. After a
crash, the client starts again.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Final
from zlib import crc32

import msgspec

from aegis_replication._base.ids import DATA_GROUP, GroupId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_invalid, reply_results, reply_with
from aegis_replication._core.replica.effects import Effects, LatePieces
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import CommandFailed, CorruptRecord, InvalidArgument, Unavailable
from aegis_replication.shard.backups import (
    KEPT_MS,
    PAUSE_MS_MAX,
    BackupRequest,
    Chunk,
    Freeze,
    Part,
    Read,
    Release,
    decode_backup_request,
)

NO_SHARDS: Final = "this cluster has no shards: see `aegis shard enable`, or `Cluster.enable_shards` in Python"

BACKUPS_MAX: Final = 4
"""How many backups a node serves at a time. Each keeps the values that are overwritten before it is read."""

CHUNK_BYTES: Final = 512 * 1024

# Small chunks share a reply until it has this many bytes or chunks. Each would otherwise cost a round trip.
# A machine may compute each piece, and the whole batch blocks the node.
_BATCH_BYTES: Final = 128 * 1024
_BATCH_CHUNKS: Final = 64
_TASK_BATCH_BYTES: Final = 1024 * 1024  # an engine's pieces are read in a thread, which doesn't block the node
_QUICK_READ_MS: Final = 100.0  # that batch doubles only after so short a step, since each must meet a timeout


class FrozenBackups:
    """The backups that one node serves. `touch` returns a group's replica, and schedules it for `collect`."""

    def __init__(self, replicas: Mapping[GroupId, Replica], touch: Callable[[GroupId], Replica | None]) -> None:
        self._replicas, self._touch = replicas, touch
        self.running: dict[int, Backup] = {}
        self.due_ms = inf  # when the next pause, wait or backup expires

    def on_request(self, body: bytes, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        """Answer a client's request, or keep it for `advance`."""
        try:
            request = decode_backup_request(body)
            backup = self.running.get(request.backup)
            if backup is not None:
                backup.kept_until_ms = now_ms + KEPT_MS
            match request:
                case Release():
                    self._drop(request.backup, "the backup was released", replies)
                    reply_results([caller], [None], replies)
                case Read():
                    if backup is None or backup.caller is not None or request.group not in backup.groups:
                        raise Unavailable("the node no longer has this backup, or is at another step of it")
                    if backup.groups[request.group].prepare_read(request, now_ms):
                        reply_results([caller], [backup.groups[request.group].read(request)], replies)
                    else:
                        backup.waiting_reads[request.group] = body, caller
                        self._touch(request.group)
                case _:
                    self._prepare(request, caller, now_ms, replies)
        except InvalidArgument as error:
            replies.append(reply_invalid(caller, error))
        except (Unavailable, CommandFailed) as error:
            replies.append(_refusal(caller, error))

    def _prepare(self, request: BackupRequest, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        """Take a request that precedes the reading. Raises InvalidArgument or Unavailable."""
        replica = self._touch(DATA_GROUP)
        if replica is None or not isinstance(request, Freeze):
            raise InvalidArgument(NO_SHARDS)
        if not replica.raft.is_leader:
            replies.append(replica.not_leader(caller))
            return
        self._drop(request.backup, "the request was sent again", replies)
        # On a busy leader, committed entries may never stop waiting to be applied, unless it pauses until they are.
        self._begin(request.backup, [FrozenGroup(replica)], caller, now_ms, PAUSE_MS_MAX)

    def _begin(self, number: int, groups: list[FrozenGroup], caller: Caller, now_ms: float, pause_ms: int) -> None:
        """Pause `groups` for a new backup, and ask each majority whether this node leads. Raises Unavailable."""
        if len(self.running) >= BACKUPS_MAX:
            raise Unavailable(f"{BACKUPS_MAX} other backups are in progress")
        by_id = {group.replica.group: group for group in groups}
        self.running[number] = Backup(by_id, caller, now_ms + pause_ms, now_ms + KEPT_MS)
        for group in groups:
            group.replica.commands.pauses += 1
            group.begin_round()

    def _check_leader(self, group: FrozenGroup) -> None:
        """Raise Unavailable unless this node has led the group since its pause began."""
        replica = group.replica
        if not (self._replicas.get(replica.group) is replica and replica.raft.is_leader and group.is_same_term):
            raise Unavailable(f"group {replica.group} has changed its leader")

    def _end_pause(self, backup: Backup) -> None:
        """Release the waiting commands, unless another backup still pauses them."""
        for group in backup.groups.values():
            self._touch(group.replica.group)
            if backup.paused_until_ms < inf:
                group.replica.commands.pauses -= 1
        backup.paused_until_ms = inf

    def _drop(self, number: int, why: str | Unavailable | CommandFailed, replies: list[Reply]) -> None:
        """Drop a backup, and send the reason `why` to its waiting caller."""
        if backup := self.running.pop(number, None):
            self._end_pause(backup)
            if backup.caller is not None:
                replies.append(_refusal(backup.caller, why))
            replies += [_refusal(caller, why) for _, caller in backup.waiting_reads.values()]
            backup.waiting_reads.clear()
            for group in backup.groups.values():
                group.release()
        if not self.running:
            self.due_ms = inf

    def drop_group(self, group: GroupId, replies: list[Reply]) -> None:
        """Drop the backups that include `group`. Their clients start again."""
        for number in [number for number, backup in self.running.items() if group in backup.groups]:
            self._drop(number, Unavailable(f"group {group} has left this node"), replies)

    def drop_all(self, why: str, replies: list[Reply]) -> None:
        """Drop all backups. Their clients start again."""
        for number in list(self.running):
            self._drop(number, why, replies)

    def advance(self, now_ms: float, replies: list[Reply]) -> None:
        """End the pauses and backups that have expired, and answer the callers whose rounds are over."""
        has_new_task = False  # which only another turn hands to the host
        for number, backup in list(self.running.items()):
            if now_ms >= backup.paused_until_ms:
                self._end_pause(backup)
            if now_ms >= backup.drains_until_ms:
                backup.drains_until_ms = inf
            try:
                if now_ms >= backup.kept_until_ms:
                    raise Unavailable("the backup has expired")
                for frozen in backup.groups.values():
                    frozen.check_state()
                    if frozen.awaits_engine:  # which may never catch up if it has halted, or is stuck
                        self._check_leader(frozen)
                if backup.caller is not None:
                    self._answer_if_done(backup, backup.caller, replies)
            except (Unavailable, CommandFailed) as error:
                self._drop(number, error, replies)
            for group in [*backup.waiting_reads]:
                backup.kept_until_ms = now_ms + KEPT_MS
                if backup.groups[group].is_readable:
                    self.on_request(*backup.waiting_reads.pop(group), now_ms, replies)
                    has_new_task |= group in backup.waiting_reads
        times = [min(each.paused_until_ms, each.drains_until_ms, each.kept_until_ms) for each in self.running.values()]
        self.due_ms = now_ms if has_new_task else min(times, default=inf)

    def _answer_if_done(self, backup: Backup, caller: Caller, replies: list[Reply]) -> None:
        """Freeze the groups that are ready, and answer once all are frozen and confirmed. Raises what `freeze` does."""
        groups = backup.groups.values()
        for group in groups:
            self._check_leader(group)
            if group.part is None and group.can_freeze(is_draining=backup.drains_until_ms < inf):
                group.freeze(self._generations(group.replica))
        if any(group.part is None for group in groups):
            return
        if backup.paused_until_ms < inf and not backup.awaits_resume:
            self._end_pause(backup)
        if all(group.is_round_over for group in groups):
            result: Any = None if backup.is_resumed else [group.part for group in groups]
            reply_results([caller], [result], replies)
            backup.caller = None

    def _generations(self, replica: Replica) -> dict[GroupId, int]:
        """Return `Part.generations` for the present state of `replica`."""
        own = replica.commands.parts.own
        return {replica.group: 1} if own is not None and own.can_split else {}


class Backup(msgspec.Struct):
    """One attempt at a backup, on one node."""

    groups: dict[GroupId, FrozenGroup]
    caller: Caller | None  # waits for the answer to Freeze, Pause or Resume
    paused_until_ms: float  # infinite once the pause has ended
    kept_until_ms: float
    drains_until_ms: float = inf  # while finite, a group isn't frozen before its whole log is committed
    awaits_resume: bool = False  # whether the pause outlasts the freezing
    is_resumed: bool = False
    waiting_reads: dict[GroupId, tuple[bytes, Caller]] = msgspec.field(default_factory=dict)  # for an engine's tasks


class FrozenGroup:
    """One group in one backup. Once frozen, it stays readable even if its replica changes or is closed."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self._term = replica.raft.term  # when the pause began
        self._round = self._offset = 0
        self.part: Part | None = None
        self._chunks: Iterator[Chunk] | None = None
        self._pieces: Iterator[bytes] | None = None
        self._last: tuple[int, Chunk] | None = None  # the offset and the result of the last read, which may be lost
        self._is_reading = False  # whether a task is
        self._has_read = False  # whether that task has ended, and its outcome is still unused
        self._error: BaseException | None = None  # of that task
        self._batch_bytes, self._read_ms = _BATCH_BYTES, -inf  # the size of that task's batch, and when it began

    @property
    def is_same_term(self) -> bool:
        """Whether the replica is in the term in which the pause began."""
        return self.replica.raft.term == self._term

    @property
    def awaits_engine(self) -> bool:
        """Whether the backup's index is fixed, but a storage engine hasn't applied that entry yet."""
        return isinstance(self._pieces, LatePieces) and self._pieces in self.replica.commands.planned_freezes

    def release(self) -> None:
        """Let go of the frozen state and its files now, since an error's traceback may keep this object alive."""
        if isinstance(self._pieces, LatePieces):
            self.replica.commands.planned_freezes.pop(self._pieces, None)
        self._pieces = self._chunks = None

    @property
    def is_readable(self) -> bool:
        """False while a task is still copying or reading the frozen state."""
        return not isinstance(self._pieces, LatePieces) or (self._pieces.is_ready and not self._is_reading)

    def prepare_read(self, request: Read, now_ms: float) -> bool:
        """Return whether `read` may be called. A task reads an engine's chunk first, and its error is raised here."""
        tasks = self.replica.commands.tasks
        if self._has_read:
            self._has_read = False
            if self._error is not None:
                raise self._error
        elif tasks is not None and tasks.is_loaded and self.is_readable:
            is_quick, self._read_ms = now_ms - self._read_ms < _QUICK_READ_MS, now_ms
            self._batch_bytes = min(2 * self._batch_bytes, _TASK_BATCH_BYTES) if is_quick else _BATCH_BYTES
            self._is_reading = True
            tasks.start_backup_read(lambda: self.read(request), self._on_read)
        return self.is_readable

    def _on_read(self, done: MachineTaskDone, _: Effects) -> None:
        """Keep the outcome of the task that `prepare_read` has started."""
        # `done` refers to this object. Such a cycle would keep the files of a cancelled backup's checkpoint.
        self._is_reading, self._has_read, self._error = False, True, done.error

    def begin_round(self) -> None:
        """Ask a majority to confirm that this replica is still the leader, as for a read."""
        self._round = self.replica.raft.confirm_leadership()

    @property
    def is_round_over(self) -> bool:
        """Whether a majority has answered the last round."""
        return self.replica.raft.is_confirmed(self._round)

    def can_freeze(self, *, is_draining: bool) -> bool:
        """Return whether `freeze` would hold all that this leader and earlier ones have committed (Raft §8).

        If `is_draining`, it must also hold the entries that aren't committed yet.
        """
        log = self.replica.raft.log
        # An engine's commands may outlast any pause, so the pause only fixes the index at which it will be frozen.
        index = self.replica.applied if self.replica.commands.tasks is None else log.committed
        return index == (log.last_index if is_draining else log.committed) and log.term_at(index) == self._term

    def check_state(self) -> None:
        """Raise Unavailable if an engine has given up its files, so that the client turns to an intact replica."""
        if (healing := self.replica.healing) is not None and healing.has_given_up:
            raise Unavailable(f"group {self.replica.group} on {self.replica.node}: {healing.describe()}")

    def check_unchanged(self) -> None:
        """Raise Unavailable if the replica has committed an entry since it was frozen."""
        if self.part is None or self.replica.raft.log.committed != self.part.meta.index:
            raise Unavailable(f"group {self.replica.group} resumed before all leaders had paused")

    def freeze(self, generations: dict[GroupId, int]) -> None:
        """Freeze the committed state. Raises Unavailable if the store is damaged, or else CommandFailed."""
        replica, meta = self.replica, self.replica.raft.snapshot_meta()
        try:
            self._pieces = replica.commands.freeze_at(meta.index)
            self._chunks = _chunks(self._pieces)
        except Exception as error:  # a user's machine must not end the node
            raise _explain(error) from None
        self.part = Part(replica.group, meta, replica.size_bytes, generations)

    def read(self, request: Read) -> Chunk:
        """Return the next chunk, or the last one again. Raises Unavailable for any other, and what `freeze` raises."""
        if self._last is not None and self._last[0] == request.offset:
            return self._last[1]
        if self._chunks is None or request.offset != self._offset:
            raise Unavailable(f"byte {request.offset} of group {self.replica.group} isn't the next one")
        batch: list[Chunk] = []
        try:
            for chunk in self._chunks:
                batch.append(chunk)
                self._offset += len(chunk.data)
                is_full = self._offset - request.offset >= self._batch_bytes or len(batch) >= _BATCH_CHUNKS
                if is_full or not request.is_batched:
                    break
        except Exception as error:
            self._chunks = None  # a later read must not mistake the lost pieces for the end
            raise _explain(error) from None
        if not batch:
            self._last = None
            return Chunk(b"", None)
        self._last = request.offset, Chunk(batch[0].data, batch[0].checksum, tuple(batch[1:]))
        return self._last[1]


def _chunks(pieces: Iterable[bytes]) -> Iterator[Chunk]:
    """Yield the pieces of a state, cut so that each chunk fits into a reply."""
    for given in pieces:
        piece = given if type(given) is bytes else memoryview(given).tobytes()  # a view's `len` may count larger items
        for start in range(0, len(piece), CHUNK_BYTES):
            end = start + CHUNK_BYTES
            yield Chunk(piece[start:end], crc32(piece) if end >= len(piece) else None)


def _explain(error: Exception) -> Unavailable | CommandFailed:
    """Return the error for a state that can't be read. Only a damaged store, which gets repaired, is worth a retry."""
    if isinstance(error, CorruptRecord):
        return Unavailable(error.what)
    return CommandFailed(type(error).__name__, f"the state can't be read for a backup: {error}")


def _refusal(caller: Caller, why: str | Unavailable | CommandFailed) -> Reply:
    """Return the reply that ends an attempt. After any but CommandFailed, the client makes another."""
    if isinstance(why, CommandFailed):
        return reply_with(caller, wire.FAILED, (why.kind, why.message))
    return reply_with(caller, wire.DROPPED, str(why))
