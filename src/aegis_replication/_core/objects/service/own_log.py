"""The node's own group in the shared log: changes and copies of objects, and snapshots of them.

Objects change in memory first, so every reply or message that reveals a change waits here for the flush.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final, TypeAlias

import msgspec

from aegis_replication._base.ids import OWN_GROUP, LogIndex, NodeId
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.objects.records import BYTES_PER_COST, Piece, Run, Work, decode_records, read_copy
from aegis_replication._core.objects.store import ObjectStore
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Reply
from aegis_replication._core.replica.effects import Effects, SaveSnapshot
from aegis_replication.errors import UNDECODABLE, CorruptRecord, IncompatibleVersion, InvalidArgument
from aegis_replication.log import Entry, EntryId, HardState, Kind, LogWrite, RecoveredGroup, SnapshotMeta, make_entry

ReadPieces: TypeAlias = Callable[[EntryId], Iterable[bytes]]
"""Returns the pieces of a snapshot of the own group."""

_TERM: Final = 1  # of all entries: nobody else writes to this group
_COPYING: Final = "copying"  # stands in place of a vote, which this group has no use for
_encode: Final = msgspec.msgpack.Encoder().encode
SNAPSHOT_HEAD: Final = _encode(("objects", 1, 0, 0))  # a snapshot's first piece: kind, format, and no sessions
_PIECE_DECODER: Final = msgspec.msgpack.Decoder(Piece)


def snapshot_meta(node: NodeId, index: LogIndex = 1) -> SnapshotMeta:
    """Return the meta of a snapshot of the objects of `node` that ends with entry `index`."""
    return SnapshotMeta(_TERM, index, 0, Configuration((node,)).encode(), 0)


class ObjectLog:
    """The durable log of an object store. Nothing is written until the node learns of a change."""

    def __init__(self, node: NodeId, store: ObjectStore) -> None:
        self._node, self._store = node, store
        self._index: LogIndex = 0  # of the last entry
        self._last_write_number = self._durable_write_number = 0  # numbers of writes
        self._records: list[Run | Piece] = []  # for the next entry
        self._next_effects, self._next_bytes = Effects(), 0  # what may leave when they are durable
        self._held: deque[tuple[int, int, Effects]] = deque()  # the write that effects wait for, and their bytes
        self._held_bytes = 0
        # The sizes of the last entries. They stay behind a snapshot, so that the history outlasts a restart.
        self._tail: deque[int] = deque()
        self._tail_bytes = 0
        self._logged_bytes = 0  # since the last snapshot was begun
        self._snapshot_bytes = 0
        self._is_saving = False
        self.is_room_missing = False  # set when an early snapshot is wanted, until one begins
        self._has_tried = False  # whether this process has saved a snapshot, or has failed to
        self._saved_snapshot: SnapshotMeta | None = None  # on the disk, and not named in the log yet
        self.sent_bytes = 0  # of the messages to all peers
        self.damage: CorruptRecord | None = None  # what `load` had to leave out
        self.lacks_copy = False  # whether the node has yet to complete its first copy; the next write stores a change
        self._stored_lacks_copy = False

    # --- writing ---

    def add_change(self, actor: str, number: int, change: bytes) -> None:
        """Put a change into the next entry."""
        last = self._records[-1] if self._records else None
        if isinstance(last, Run) and last.actor == actor and last.last + 1 == number:
            last.changes.append(change)
        else:
            self._records.append(Run(actor, number, [change]))

    def merge_copy(self, pieces: list[Piece]) -> Work:
        """Merge and log a whole copy.

        Raises InvalidArgument or IncompatibleVersion, with nothing merged, if a part is unreadable; ActorReused if an
        object had to be left out.
        """
        objects, seen, horizon = yield from read_copy(pieces)
        for piece in pieces[:-1]:
            self._records.append(piece)
            yield 1 + piece.size_bytes // BYTES_PER_COST
        clash = yield from self._store.merge_copy(objects, seen, horizon)
        self._records.append(pieces[-1])
        if clash:
            raise clash

    def reply(self, reply: Reply) -> None:
        """Send a reply to a client as soon as the store's current contents are durable."""
        self._next_effects.replies.append(reply)
        self._next_bytes += len(reply[1])

    def send(self, peers: list[NodeId], message: msgspec.Struct) -> None:
        """Send a message to `peers` as soon as the store's current contents are durable."""
        packet = wire.Gossip(_encode(message))
        self._next_effects.messages += [(peer, OWN_GROUP, packet) for peer in peers]
        self._next_bytes += len(packet.body)
        self.sent_bytes += len(peers) * (wire.LENGTH.size + 1 + len(packet.body))

    @property
    def has_capacity(self) -> bool:
        """Whether more writes, replies and messages may be queued before the current flush ends."""
        return self._held_bytes < self._store.limits.unflushed_bytes

    def write(self, effects: Effects) -> None:
        """Ask the host to write the changes that were added since the last call."""
        has_new_state, self._stored_lacks_copy = self.lacks_copy != self._stored_lacks_copy, self.lacks_copy
        if self._records or self._next_effects.snapshot_requests or self._saved_snapshot or has_new_state:
            saved, self._saved_snapshot = self._saved_snapshot, None
            self._last_write_number += 1
            self._index += 1
            entry = make_entry(
                OWN_GROUP, _TERM, self._index, Kind.COMMANDS, _encode(self._records), count=len(self._records)
            )
            self._records = []
            self._count_entry(entry)
            self._next_bytes += len(entry.frame)
            keep_from = min(saved.index, self._index - len(self._tail)) + 1 if saved else 0
            vote = _COPYING if self.lacks_copy else None
            state = HardState(_TERM, vote) if has_new_state or self._last_write_number == 1 else None
            effects.writes.append(LogWrite(OWN_GROUP, self._last_write_number, state, (entry,), keep_from, saved))
        if self._next_bytes:
            self._held.append((self._last_write_number, self._next_bytes, self._next_effects))
            self._held_bytes += self._next_bytes
            self._next_effects, self._next_bytes = Effects(), 0

    def _count_entry(self, entry: Entry) -> None:
        """Count an entry towards the next snapshot, and into the tail."""
        self._logged_bytes += len(entry.frame)
        self._tail.append(len(entry.payload))
        self._tail_bytes += self._tail[-1]
        while self._tail_bytes > self._store.limits.history_bytes:
            self._tail_bytes -= self._tail.popleft()

    def on_persisted(self, number: int) -> None:
        """Note that write `number` and all before it are on disk."""
        self._durable_write_number = max(self._durable_write_number, number)

    @property
    def pending_write(self) -> int:
        """The number of the write with which the store's current contents become durable."""
        return self._last_write_number + bool(self._records)

    def is_durable(self, number: int) -> bool:
        """Return whether write `number` is on disk."""
        return number <= self._durable_write_number

    def release(self) -> Iterator[Effects]:
        """Yield the replies, messages and snapshots that depend only on durable changes."""
        while self._held and self._held[0][0] <= self._durable_write_number:
            _, size_bytes, effects = self._held.popleft()
            self._held_bytes -= size_bytes
            yield effects

    # --- snapshots ---

    @property
    def is_snapshot_due(self) -> bool:
        """Whether the log has grown by more than the size of a snapshot, or at all while room is missing."""
        least_bytes = max(self._store.limits.snapshot_log_bytes, self._snapshot_bytes)
        return self._logged_bytes >= (1 if self.is_room_missing else least_bytes) and not self._is_saving

    @property
    def next_bytes(self) -> int:
        """An estimate of the next snapshot's size, which assumes that all later entries have added data."""
        return self._snapshot_bytes + self._logged_bytes

    @property
    def is_saving_overdue(self) -> bool:
        """Whether this process's first snapshot is being saved, or a saved one has yet to truncate the log."""
        return (self._is_saving and not self._has_tried) or self._saved_snapshot is not None

    def save(self) -> None:
        """Take a snapshot that ends with the next entry. The store must not change before the next `write`."""
        self._is_saving, self._logged_bytes, self.is_room_missing = True, 0, False
        meta = snapshot_meta(self._node, self._index + 1)
        pieces = chain((SNAPSHOT_HEAD,), map(_encode, self._store.freeze({})))
        self._next_effects.snapshot_requests.append(SaveSnapshot(OWN_GROUP, meta, pieces))

    def on_saved(self, meta: SnapshotMeta | None, size_bytes: int = 0) -> None:
        """Record that the snapshot is durable or, given None, that it failed."""
        self._is_saving, self._has_tried, self._saved_snapshot = False, True, meta
        self._snapshot_bytes = size_bytes or self._snapshot_bytes

    # --- loading ---

    def load(self, found: RecoveredGroup, pieces: ReadPieces) -> Work:
        """Load the store, omitting damaged records and those that depend on them. Raises IncompatibleVersion."""
        self.lacks_copy = self._stored_lacks_copy = found.hard_state.voted_for == _COPYING
        saved = found.snapshot.index if found.snapshot else 0
        self._index = max(saved, found.entries[-1].index if found.entries else found.base.index)
        try:
            if found.snapshot:
                yield from self._load_snapshot(pieces, found.snapshot.id)
            yield from self._replay(found, 0 if self.damage else saved)
        except (*UNDECODABLE, InvalidArgument) as error:
            raise IncompatibleVersion(
                f"the objects of node {self._node} were written by a newer version ({error}): run that version"
            ) from None
        if self.damage or found.damaged:  # a snapshot is due: the log recycles no segment with a damaged entry
            self._logged_bytes = self._store.limits.snapshot_log_bytes + self._snapshot_bytes
            self._tail.clear()
            self._tail_bytes = 0

    def _load_snapshot(self, pieces: ReadPieces, snapshot: EntryId) -> Work:
        """Fill the store from a snapshot, unless that is damaged."""
        try:
            stream = iter(pieces(snapshot))
            if next(stream, b"") != SNAPSHOT_HEAD:
                raise InvalidArgument("a snapshot of another format")
            objects, seen, horizon = yield from read_copy(map(_PIECE_DECODER.decode, stream))
        except CorruptRecord as error:
            self.damage = error
        else:
            self._snapshot_bytes = sum(each.size_bytes for each in objects)
            yield from self._store.merge_copy(objects, seen, horizon)

    def _replay(self, found: RecoveredGroup, saved: LogIndex) -> Work:
        """Merge the entries after `saved` into the store. Earlier entries only fill its history."""
        copy: list[Piece] = []
        for entry in found.entries:
            self._count_entry(entry)
            if entry.index <= saved:
                self._logged_bytes = 0
            if entry.index in found.damaged:
                if entry.index > saved:
                    self.damage = CorruptRecord(f"entry {entry.index} of the objects", 0, "its checksum", "another")
                continue
            for record in decode_records(entry.payload):
                if isinstance(record, Run):
                    yield from self._replay_run(record)
                elif entry.index > saved and not self.damage:  # a copy leaves out what the node had before
                    copy[record.position :] = [record]
                    if record.seen is not None:
                        yield from self._store.merge_copy(*(yield from read_copy(copy)))

    def _replay_run(self, run: Run) -> Work:
        """Merge the changes of a run that the store lacks, and keep the others for peers."""
        store = self._store
        for number, change in enumerate(run.changes, run.first):
            if store.is_next(run.actor, number):
                if stored := (yield from store.merge_change(run.actor, number, change)):
                    yield from store.merge_cost(stored, change)
            elif number <= store.seen.get(run.actor, 0):
                store.history.add(run.actor, number, change)
        yield 1
