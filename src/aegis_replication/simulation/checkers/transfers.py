"""Checks the snapshot transfers of one process: what a transfer needs is kept while it runs, and no longer."""

from typing import Any

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.replica.events import ChunkRead
from aegis_replication._core.replica.snapshots import HELD_LOG_FACTOR
from aegis_replication._server.runtime.transfer_work import TransferWork
from aegis_replication.errors import InvariantBroken


class TransferChecker:
    """Compares the transfers of the groups of `host` with its log, and with the sources that `work` holds."""

    def __init__(self, host: Any, work: TransferWork) -> None:
        self._host, self._work = host, work
        # Of each transfer after the last turn: the term, the transfer, and the log's last index and size.
        self._running: dict[tuple[GroupId, NodeId], tuple[Term, Any, LogIndex, int]] = {}
        self._failed: set[tuple[GroupId, NodeId]] = set()  # those that couldn't read a chunk, until they end
        self._lent: dict[tuple[GroupId, NodeId], Any] = {}  # the last that began without a leader, and so kept no log

    def on_chunk_read(self, event: ChunkRead) -> None:
        """Check that only damage makes a state unreadable, and note a transfer that has to begin anew."""
        host = self._host
        if event.is_damaged and not (host.disk.is_damaged or host.disk.faults["files_flawed"]):
            raise InvariantBroken("an intact state can be sent", f"{host.node} can't read {event.meta.id}")
        if not event.data:
            self._failed.add((event.group, event.target))

    def between_turns(self) -> None:
        """Check the transfers once the effects of a turn were carried out."""
        replicas, before = self._host.groups.replicas, self._running
        is_idle = not (before or self._failed or self._work.frozen or self._work.files)
        if is_idle and not [each for each in replicas.values() if each.sending.transfers]:
            return  # as after nearly every turn
        for key, seen in before.items():
            is_excused = key in self._failed or self._lent.get(key) is seen[1] or self._host.disk.is_damaged
            if key[0] in replicas and not is_excused:
                self._check_log(replicas[key[0]], key[1], *seen)
        self._running = {
            (group, target): (each.raft.term, transfer, each.raft.log.last_index, each.raft.log.held_bytes)
            for group, each in replicas.items()
            for target, transfer in each.sending.transfers.items()
        }
        self._lent |= {key: seen[1] for key, seen in self._running.items() if not replicas[key[0]].raft.is_leader}
        self._failed &= self._running.keys()
        for group, target in {*self._work.frozen, *self._work.files} - self._running.keys():
            if not self._host.groups.has_more:
                raise InvariantBroken("an ended transfer holds nothing", f"{self._host.node}, {group}, for {target}")

    def _check_log(self, replica: Any, target: NodeId, term: Term, transfer: Any, last: LogIndex, held: int) -> None:
        """Check that a leader has kept the entries after the snapshot of `transfer`, unless they exceed a limit."""
        index = transfer.meta.index
        if not transfer.sent and replica.sending.receivers.get(target, 0) > index:
            return  # a newer file has replaced one of which the follower had nothing
        raft, log, role = replica.raft, replica.raft.log, replica.raft.current_role
        progress = role.replication.progress.get(target) if isinstance(role, Leader) and raft.term == term else None
        if progress is None or progress.match >= index or log.base.index <= max(index, replica.snapshots.unwanted):
            return
        held += log.bytes_between(max(last, log.base.index), log.last_index)
        if held <= HELD_LOG_FACTOR * raft.config.snapshot_log_bytes and not replica.snapshots.lacks_room:
            what = f"{self._host.node} sends {target} entry {index}, and its log begins after {log.base.index}"
            raise InvariantBroken("a transfer keeps its log", what)
