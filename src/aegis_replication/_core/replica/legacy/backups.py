"""The backup requests of clients up to release 0.2.0, which copy a snapshot's file.

Each waits for a snapshot that includes all writes acknowledged before the request. Later clients read a frozen state
instead: see `engine.backups`. The disk store has no such file, so the host makes its bytes from a frozen state.
"""

from typing import Final

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.replies import Caller, Reply, reply_results, reply_with
from aegis_replication._core.replica.snapshots import Snapshots
from aegis_replication.errors import Overloaded
from aegis_replication.log import Kind, SnapshotMeta

WAITING_MAX: Final = 16
"""How many requests for a backup may wait in one group. The next one is refused."""


class Backups:
    """The `Service` for BACKUP requests that ask for a new snapshot."""

    def __init__(self, raft: Raft, snapshots: Snapshots) -> None:
        self._raft, self._snapshots = raft, snapshots
        # Each request, with the index of the entry that its snapshot must hold.
        self.waiting: list[tuple[LogIndex, Caller]] = []
        # With the disk store: whether a state is being frozen and measured for the first request.
        self.is_freezing = False

    def on_request(self, body: bytes, caller: Caller, now_ms: float, replies: list[Reply]) -> None:
        """Queue a request until a snapshot is ready, or refuse it.

        The request appends a no-op. Committing that entry proves that this replica was the leader when the request
        arrived, so a snapshot that includes the entry includes all previously acknowledged writes.
        """
        if len(self.waiting) >= WAITING_MAX:
            what = f"{WAITING_MAX} backup requests are already pending: try again later"
            replies.append(reply_with(caller, wire.OVERLOADED, what))
            return
        try:
            entry = self._raft.propose(Kind.NO_OP, b"")
        except Overloaded as error:
            replies.append(reply_with(caller, wire.OVERLOADED, str(error)))
            return
        self.waiting.append((entry.index, caller))

    def poll(self, now_ms: float, replies: list[Reply]) -> bool:
        """Send the newest snapshot's id to the callers whose entry it includes. Returns whether others still wait."""
        saved = self._snapshots.for_followers
        if saved is not None and (served := [caller for wanted, caller in self.waiting if wanted <= saved.index]):
            reply_results(served, [(saved.term, saved.index)] * len(served), replies)
            self.waiting = [each for each in self.waiting if each[0] > saved.index]
        return bool(self.waiting)

    def needs_snapshot(self, applied: LogIndex) -> bool:
        """Whether a snapshot of the state after entry `applied` would serve a request that waits."""
        return not self.is_freezing and any(wanted <= applied for wanted, _ in self.waiting)

    def on_frozen(self, meta: SnapshotMeta, now_ms: float, replies: list[Reply]) -> None:
        """Send the id of a frozen state to one caller. It can be read only once, so the others wait for a later one."""
        self.is_freezing = False
        callers = [caller for wanted, caller in self.waiting if wanted <= meta.index]
        if callers and self._raft.is_leader:
            del self.waiting[: len(callers)]
            reply_results(callers[:1], [(meta.term, meta.index)], replies)
            for caller in callers[1:]:
                self.on_request(b"", caller, now_ms, replies)

    def on_snapshot_failed(self, replies: list[Reply], full: str) -> None:
        """Fail all requests after a failed snapshot. `full` is the reason if the disk is full, otherwise "".

        The refusal is final, because each retry might fill the disk again.
        """
        why = full or "its log has the cause, such as too little free space"
        what = f"the leader can't write a snapshot: {why}. A client newer than 0.2.0 needs none for a backup"
        detail = ("DiskFull" if full else "StorageError", what)
        replies.extend(reply_with(caller, wire.FAILED, detail) for caller in self.fail_pending(replies))

    def fail_pending(self, replies: list[Reply]) -> list[Caller]:
        """Drop all requests, and return their callers, who can ask the next leader."""
        callers = [caller for _, caller in self.waiting]
        self.waiting, self.is_freezing = [], False
        return callers
