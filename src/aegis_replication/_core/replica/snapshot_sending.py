"""Chunked snapshot transfer to followers: windowed, rate-limited and resumable.

A follower answers each chunk with the next offset that it needs, which acknowledges all earlier bytes. The leader
relies only on these offsets. After a reconnection or a leader change, the reply to the first chunk tells it where to
resume.
"""

from collections.abc import Set
from typing import Final

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._core.consensus.messages import SnapshotReply
from aegis_replication._core.replica.effects import EndTransfer, ReadChunk
from aegis_replication._core.replica.events import ChunkRead
from aegis_replication.log import SnapshotMeta

WINDOW_CHUNKS: Final = 4
"""How many chunks one follower may be sent without an answer: enough for a round trip, and little for its memory."""

_BURST_MS: Final = 50.0
"""How much of the allowed rate may be caught up with, since timers are late."""

_CHUNK_BYTES_MIN: Final = 256

_REWINDS_MAX: Final = 3
"""The maximum number of rewinds without progress. The transfer then pauses until Raft requests it again."""


class SnapshotRateLimiter:
    """The rate limiter for all snapshot transfers of a node."""

    def __init__(self, bytes_per_second: int) -> None:
        """Create a limiter for `bytes_per_second`; 0 means unlimited."""
        self._bytes_per_ms = bytes_per_second / 1000.0
        # When the next chunk may leave.
        self.ready_ms = 0.0
        # The transfers that are ready to send, in the order in which they take turns.
        self._waiting: dict[tuple[GroupId, NodeId], None] = {}

    def limit_chunk_bytes(self, chunk_bytes: int) -> int:
        """Return `chunk_bytes`, reduced at low rates so that a chunk takes at most 0.1 s."""
        if not self._bytes_per_ms:
            return chunk_bytes
        return min(chunk_bytes, max(int(100 * self._bytes_per_ms), _CHUNK_BYTES_MIN))

    def try_acquire(self, transfer: tuple[GroupId, NodeId], size_bytes: int, now_ms: float) -> bool:
        """Return whether a chunk of `size_bytes` may be sent now. If so, count it as sent."""
        if not self._bytes_per_ms:
            return True
        self._waiting.setdefault(transfer)
        if now_ms < self.ready_ms or next(iter(self._waiting)) != transfer:
            return False
        del self._waiting[transfer]
        self.ready_ms = max(self.ready_ms, now_ms - _BURST_MS) + size_bytes / self._bytes_per_ms
        return True

    def withdraw(self, transfer: tuple[GroupId, NodeId]) -> None:
        """Remove a transfer that has nothing to send from the queue."""
        self._waiting.pop(transfer, None)


class _Transfer:
    """The transfer of one snapshot to one follower."""

    def __init__(self, meta: SnapshotMeta, now_ms: float, *, is_frozen: bool = False) -> None:
        self.meta = meta
        # Whether it is read from a frozen state, which can go back only a few chunks.
        self.is_frozen = is_frozen
        # Bytes that the follower has, as it said last, and where the next read begins.
        # Invariant: sent - acknowledged <= WINDOW_CHUNKS chunks.
        self.acknowledged = self.sent = 0
        # Size of the snapshot; 0 until the first chunk was read.
        self.total_bytes = 0
        # Whether the host was asked for the chunk at `sent`.
        self.is_reading = False
        # The offset to which the transfer went back last; None: to none since it got further. The answers to chunks
        # that were on their way then name the same offset again.
        self.rewound_to: int | None = None
        # The highest offset acknowledged so far, and how often the transfer went back since.
        self.highest_offset, self.rewind_count = 0, 0
        # When something was sent or acknowledged last.
        self.last_progress_ms = now_ms
        # When the first chunk was read, or the follower last acknowledged more.
        self.advanced_ms = now_ms

    @property
    def is_sent(self) -> bool:
        """Whether the last chunk is on its way."""
        return self.sent == self.total_bytes > 0

    def rewind(self, offset: int) -> None:
        """Resume sending at `offset`."""
        self.acknowledged = self.sent = self.rewound_to = offset
        self.is_reading = False  # the chunk that the host may still be reading is ignored, as it has another offset
        self.rewind_count += 1


class SnapshotSending:
    """The snapshots of one group that this node, as leader, sends to followers."""

    def __init__(self, group: GroupId, pace: SnapshotRateLimiter, chunk_bytes: int) -> None:
        self._group, self._pace, self.chunk_bytes = group, pace, pace.limit_chunk_bytes(chunk_bytes)
        # By follower; empty when nobody is being sent a snapshot.
        self.transfers: dict[NodeId, _Transfer] = {}
        # The index of the snapshot of each transfer that is running or was completed.
        self.receivers: dict[NodeId, LogIndex] = {}
        # The followers whose transfers have ended since the last `take_ended`.
        self.ended: set[NodeId] = set()

    def start(self, target: NodeId, meta: SnapshotMeta, now_ms: float, *, is_frozen: bool = False) -> None:
        """Start sending snapshot `meta` to `target`, whose first reply tells where to resume."""
        self.transfers[target] = _Transfer(meta, now_ms, is_frozen=is_frozen)
        self.receivers[target] = meta.index

    def resume(self, target: NodeId) -> None:
        """Continue a transfer whose chunks or replies may have been lost, with one chunk."""
        transfer = self.transfers[target]
        transfer.rewind(min(transfer.acknowledged, max(transfer.total_bytes - 1, 0)))
        transfer.highest_offset, transfer.rewind_count, transfer.rewound_to = 0, 0, None

    def on_reply(self, target: NodeId, reply: SnapshotReply, now_ms: float) -> None:
        """Handle a follower's acknowledgement of all bytes before `reply.next_offset`."""
        transfer, offset = self.transfers[target], reply.next_offset
        if reply.snapshot != transfer.meta.id:
            return
        if offset > transfer.total_bytes > 0:
            return  # no such offset exists: the peer is at fault
        transfer.last_progress_ms = now_ms
        if offset > transfer.acknowledged:
            transfer.acknowledged, transfer.advanced_ms = offset, now_ms
            # If the first chunk was the whole file, no further answer comes that would ask for the rest again.
            if offset > transfer.sent or (not transfer.highest_offset and transfer.sent == transfer.total_bytes):
                transfer.sent, transfer.is_reading = offset, False
            if offset > transfer.highest_offset:
                transfer.highest_offset, transfer.rewind_count, transfer.rewound_to = offset, 0, None
        elif offset < transfer.sent and transfer.rewind_count < _REWINDS_MAX and offset != transfer.rewound_to:
            transfer.rewind(offset)  # a chunk was lost or damaged, or the follower began anew

    def reads(self, now_ms: float) -> list[ReadChunk]:
        """Return the chunks that the host should read now, so that they can be sent."""
        found: list[ReadChunk] = []
        for target, transfer in self.transfers.items():
            if not self._may_read(transfer):
                self._pace.withdraw((self._group, target))
            elif self._pace.try_acquire((self._group, target), self.chunk_bytes, now_ms):
                transfer.is_reading = True
                found.append(ReadChunk(self._group, target, transfer.meta, transfer.sent, self.chunk_bytes))
        return found

    def _may_read(self, transfer: _Transfer) -> bool:
        """Return whether a transfer has another chunk, and space for it in its window."""
        if transfer.is_reading or transfer.sent >= transfer.total_bytes > 0:
            return False
        # Until its first answer the follower may have much of it already, or be gone.
        chunks = WINDOW_CHUNKS if transfer.highest_offset else 1
        return transfer.sent - transfer.acknowledged <= (chunks - 1) * self.chunk_bytes

    def on_read(self, event: ChunkRead, now_ms: float) -> bool:
        """Record a chunk that the host has read, and return whether it should still be sent."""
        transfer = self.transfers.get(event.target)
        if transfer is None or event.meta != transfer.meta:
            return False
        if not (event.is_damaged or (transfer.is_reading and event.offset == transfer.sent)):
            return False
        if not event.data:
            self.forget({event.target})
            return False
        if not transfer.total_bytes:
            transfer.advanced_ms = now_ms
        transfer.is_reading = False
        transfer.total_bytes = event.total_bytes
        transfer.sent += len(event.data)
        transfer.last_progress_ms = now_ms
        return True

    @property
    def due_ms(self) -> float:
        """Return when the rate limit allows the next waiting chunk; infinity if none waits."""
        if any(map(self._may_read, self.transfers.values())):
            return self._pace.ready_ms
        return float("inf")

    def sent_bytes(self, target: NodeId) -> int:
        """Return the number of snapshot bytes sent to `target`; 0 if it has no transfer."""
        transfer = self.transfers.get(target)
        return transfer.sent if transfer is not None else 0

    def in_flight_bytes(self, target: NodeId) -> int:
        """Return how many bytes `target` was sent and hasn't acknowledged."""
        transfer = self.transfers.get(target)
        return transfer.sent - transfer.acknowledged if transfer is not None else 0

    def forget(self, targets: set[NodeId], *, is_complete: bool = False) -> None:
        """End the transfers to `targets`."""
        for target in targets & self.transfers.keys():
            del self.transfers[target]
            if not is_complete:
                del self.receivers[target]
            self.ended.add(target)
            self._pace.withdraw((self._group, target))

    def forget_former_members(self, members: Set[NodeId]) -> None:
        """Forget the completed transfers to nodes that aren't `members` any more."""
        for former in self.receivers.keys() - members - self.transfers.keys():
            del self.receivers[former]

    def stop(self, but: Set[NodeId] = frozenset()) -> None:
        """End the transfers to all members `but` some, because this replica has stepped down."""
        self.forget(self.transfers.keys() - but)
        for target in self.receivers.keys() - self.transfers.keys():
            del self.receivers[target]

    def take_ended(self) -> list[EndTransfer]:
        """Return the requests that release the sources of ended transfers. A new transfer replaces its source."""
        ended, self.ended = self.ended - self.transfers.keys(), set()
        return [EndTransfer(self._group, target) for target in sorted(ended)]

    def has_progressed(self, since_ms: float) -> bool:
        """Whether anything of a snapshot's file was sent or acknowledged since `since_ms`."""
        return any(each.last_progress_ms >= since_ms and not each.is_frozen for each in self.transfers.values())
