"""The snapshot life cycle of one replica: creation, transfer to followers and installation."""

from collections.abc import Callable

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import InstallSnapshot
from aegis_replication._core.consensus.output import Output
from aegis_replication._core.consensus.progress import SNAPSHOT
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.consensus.replication import STALL_TIMEOUTS
from aegis_replication._core.replica.commands import Commands
from aegis_replication._core.replica.effects import Effects, FreeMemory, StoreChunk
from aegis_replication._core.replica.events import ChunkRead, ChunkStored, SnapshotSaved
from aegis_replication._core.replica.restoring import SnapshotLoad
from aegis_replication._core.replica.snapshot_sending import SnapshotSending
from aegis_replication._core.replica.snapshots import Snapshots
from aegis_replication.errors import CorruptRecord, IncompatibleVersion
from aegis_replication.events import SnapshotInstalled, SnapshotMade
from aegis_replication.state_machine.base import Machine
from aegis_replication.state_machine.own import MachineFailed


class SnapshotFlow:
    """Takes a replica's snapshots, sends them to followers, and loads those received from a leader."""

    def __init__(
        self,
        raft: Raft,
        machine: Machine,
        commands: Commands,
        snapshots: Snapshots,
        sending: SnapshotSending,
        *,
        restore_pieces: int,
        restoring: SnapshotLoad | None,
    ) -> None:
        """`restoring` is the snapshot that the node is still loading from its disk when it starts, if any."""
        self._raft, self._machine, self._commands = raft, machine, commands
        self.snapshots, self.sending = snapshots, sending
        # Pieces of a snapshot that the machine takes in per turn.
        self._restore_pieces = restore_pieces
        # The snapshot that is taking the machine's place, step by step; None while there is none.
        self.restoring = restoring
        # Whether the machine's state is unusable: from damage until a leader's snapshot is loaded completely.
        self.is_state_lost = raft.repair.lacks_state
        # No snapshot is taken of an earlier state than that after this entry.
        self.least_index = 0
        # Is called with the last applied entry when a snapshot of that state begins.
        self.on_begun: Callable[[LogIndex], None] = lambda index: None
        # How much of a leader's snapshot has arrived; 0 while none is on its way.
        self.received_bytes = 0
        # How long a stalled transfer, for example after a lost connection, keeps its snapshot from being replaced.
        self._stall_timeout_ms = STALL_TIMEOUTS * raft.config.election_timeout_max_ms
        # Until then, a follower's need causes no new snapshot.
        self._patient_until_ms = 0.0

    # --- taking snapshots ---

    def save(self, effects: Effects) -> None:
        """Take a snapshot if that is possible now. Otherwise the caller must ask again later.

        The machine must have applied all committed entries, or have stopped exactly at a planned snapshot. It must have
        reached `least_index`, and be neither damaged nor halted. No other snapshot or restore may be in progress.
        """
        commands = self._commands
        is_reached = not commands.unapplied or (
            commands.unfinished_entry is None and self.snapshots.is_planned_at(commands.applied)
        )
        is_idle = is_reached and self.snapshots.can_save and self.restoring is None
        if (
            is_idle
            and commands.applied >= self.least_index
            and not self._raft.repair.lacks_state
            and not commands.halted
        ):
            self.on_begun(commands.applied)
            try:
                self.snapshots.save(self._machine, commands.applied, effects)
            except MachineFailed as error:
                commands.halt(error)

    def save_full_snapshot(self, effects: Effects) -> None:
        """Take a snapshot for a follower or a backup, under the conditions of `save`."""
        if self.snapshots.request_full_snapshot():
            self.save(effects)

    def save_if_due(self, now_ms: float, effects: Effects) -> None:
        """Take a snapshot once enough commands or bytes were applied since the last one.

        On a busy follower, the queue of committed entries may never run empty. So if entries wait, the snapshot is
        planned for the current end of the queue.
        """
        is_sending = bool(self.sending.transfers) and self.is_sending(now_ms)
        snapshots = self.snapshots
        if snapshots.is_due(is_sending=is_sending):
            if snapshots.planned is None or snapshots.planned.index < self._commands.applied:
                snapshots.planned = self._raft.snapshot_meta()
            self.save(effects)

    def is_sending(self, now_ms: float) -> bool:
        """Return whether a transfer to a follower is making progress."""
        return self.sending.has_progressed(now_ms - self._stall_timeout_ms)

    @property
    def _is_blocked(self) -> bool:
        """Whether the machine can neither apply entries nor be saved until something else changes."""
        return bool(self._commands.halted) or self.snapshots.is_stalled or self.is_state_lost

    @property
    def is_saving_or_requested(self) -> bool:
        """Whether a snapshot is being saved, or one was requested and will be."""
        return self.snapshots.is_saving or (self.snapshots.needs_checkpoint and not self._is_blocked)

    def is_saving_overdue(self) -> bool:
        """Whether an overdue snapshot is being saved, or will be once the committed entries are applied."""
        if self.snapshots.is_discarding and self.is_saving_or_requested:
            return True
        is_applying = bool(self._commands.unapplied) and not self._is_blocked
        return (self.snapshots.is_saving or is_applying) and self.snapshots.is_overdue()

    def on_saved(self, event: SnapshotSaved, now_ms: float, effects: Effects) -> None:
        """Use this node's own snapshot, which is on disk now, and send it to the followers that wait for one."""
        if self.snapshots.on_saved(event):
            effects.events.append(SnapshotMade(self._raft.group, event.meta.term, event.meta.index, event.size_bytes))
        role, newest = self._raft.current_role, self.snapshots.for_followers
        if isinstance(role, Leader) and newest is not None and newest == event.meta:
            for target, progress in role.replication.progress.items():
                if progress.mode is SNAPSHOT and target not in self.sending.transfers:
                    self.sending.start(target, newest, now_ms)

    # --- sending them to followers ---

    def wait_for_followers(self, now_ms: float) -> None:
        """Take no snapshot for a follower until Raft repeats its request: a new shard's followers write their own."""
        self._patient_until_ms = now_ms + self._stall_timeout_ms

    def on_output(self, output: Output, now_ms: float, effects: Effects) -> None:
        """Start the transfers that followers need, process their acknowledgements, and store a leader's chunks."""
        newest = self.snapshots.for_followers
        # Members whose own snapshot is damaged, and the index that the one they are sent must reach at least.
        least = dict(output.state_requests) if self._raft.is_leader else {}
        if newest is None:  # the file of such a transfer is gone, and `on_saved` starts no second one beside it
            self.sending.forget(set(output.snapshot_targets))
        for target in dict.fromkeys((*output.snapshot_targets, *least)):
            if newest is None or newest.index < least.get(target, 0):
                if self._commands.applied >= least.get(target, 0) and now_ms >= self._patient_until_ms:
                    self.save_full_snapshot(effects)
            elif target in output.snapshot_targets or self.sending.targets().get(target) != newest:
                self.sending.start(target, newest, now_ms)
        for source, reply in output.chunk_replies:
            if newest is not None:
                self.sending.on_reply(source, reply, newest, now_ms)
        for source, chunk in output.received_chunks:
            effects.snapshot_requests.append(
                StoreChunk(self._raft.group, source, chunk.meta, chunk.offset, chunk.total_bytes, chunk.data)
            )

    def send(self, now_ms: float, effects: Effects) -> None:
        """Request the chunks that may be sent now, and end the transfers that are no longer needed."""
        role = self._raft.current_role
        progress = role.replication.progress if isinstance(role, Leader) else {}
        targets = self.sending.targets()
        done = {to for to, meta in targets.items() if to not in progress or progress[to].has_reached(meta.index)}
        self.sending.forget(done)
        effects.snapshot_requests += self.sending.reads(now_ms)

    def on_chunk_read(self, event: ChunkRead, now_ms: float, effects: Effects) -> None:
        """Send a chunk to its follower. If the snapshot's file is gone, send the next snapshot, or take one."""
        if event.is_damaged or (not event.data and event.meta == self.snapshots.for_followers):
            self.snapshots.on_damaged(event.meta)
            self.save_full_snapshot(effects)
        if not self._raft.is_leader:
            return
        newest = self.snapshots.for_followers
        if self.sending.on_read(event, now_ms):
            message = InstallSnapshot(self._raft.term, event.meta, event.offset, event.total_bytes, event.data)
            effects.messages.append((event.target, self._raft.group, message))
        elif not event.data and newest is not None and newest.id != event.meta.id:
            self.sending.start(event.target, newest, now_ms)

    # --- loading a leader's ---

    def on_chunk_stored(self, event: ChunkStored, effects: Effects) -> None:
        """Ask the leader for the next chunk of its snapshot; after the last one, begin to load the state."""
        self.received_bytes = 0 if event.complete else event.next_offset
        if not event.complete:
            self._raft.on_snapshot_stored(event.source, event.snapshot, event.next_offset)
            return
        meta = event.meta
        assert meta is not None, f"a complete snapshot {event.snapshot} without its head"
        if not self._raft.on_snapshot_installed(event.source, meta):
            self.snapshots.on_stored(meta, event.size_bytes)
            return
        self._commands.drop_unapplied()
        self._raft.wait_for_state()
        self.snapshots.on_installed(meta, event.size_bytes)
        installed = SnapshotInstalled(self._raft.group, meta.term, meta.index, event.size_bytes, event.source)
        self.restoring = SnapshotLoad(self._machine, event.pieces, meta, event.size_bytes, installed)
        self.restore(effects)

    def restore(self, effects: Effects) -> None:
        """Load the next few pieces of the current snapshot into the machine."""
        restoring = self.restoring
        assert restoring is not None, "nothing is being restored"
        try:
            if not restoring.advance(self._restore_pieces):
                return
        except CorruptRecord as damage:
            if not (restoring.is_initial_load or self.snapshots.is_state_on_disk):
                raise
            self.discard_damaged_state(damage)
            return
        except (IncompatibleVersion, MachineFailed) as error:
            if restoring.is_initial_load and isinstance(error, IncompatibleVersion):
                raise
            self.restoring = None
            self._commands.halt(error)
            return
        else:
            self._commands.resume_after(restoring.index)
            self.is_state_lost = False
            self._raft.resume_candidacy()
        self.restoring = None
        if restoring.installed is not None:
            effects.events.append(restoring.installed)
        if restoring.cleanup is not None:
            effects.snapshot_requests.append(FreeMemory(self._raft.group, restoring.cleanup))

    def discard_damaged_state(self, damage: CorruptRecord) -> None:
        """Wait for a leader's snapshot to replace the damaged state. Raises `damage` if no node can send one."""
        self.restoring = self._commands.unfinished_entry = None
        self.is_state_lost = True
        self._commands.unapplied.clear()
        self.snapshots.newest = None
        self._raft.on_state_damaged(damage.what)
        if self._raft.repair.is_unrepairable:
            raise damage
