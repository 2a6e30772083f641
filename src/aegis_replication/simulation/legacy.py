"""A simulated backup client of release 0.2.0 or earlier, which nodes must still serve."""

from contextlib import suppress

from aegis_replication import __version__
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.legacy import decode_backup_read, encode_backup_read
from aegis_replication.log import EntryId
from aegis_replication.simulation.backups import BACKUP_GAP_MS_MAX, BackupClient
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.operator import RawRequest, Task
from aegis_replication.storage.backup_file import BackupHead, CorruptBackup


class SnapshotBackupClient(BackupClient):
    """Has the leader save a snapshot for each backup, and copies its file."""

    def _ask_for_backup(self) -> None:
        self._send_backup_request(b"")

    def _send_backup_request(self, body: bytes) -> None:
        self._operator.do(Task([RawRequest(wire.BACKUP, body)], self._on_answer, must=False))

    def _on_answer(self, question: RawRequest, done: bool) -> None:
        if done and not question.body:
            snapshot = EntryId(*self._operator.answer)
            self._check_backup(snapshot)
            self._backup_header = None
            self._send_backup_request(encode_backup_read(snapshot, 0))
        elif done and self._store_chunk(decode_backup_read(question.body)[0]):
            return
        else:  # the request timed out, or the snapshot is gone
            self._cluster.clock.after(BACKUP_GAP_MS_MAX * self._random.random(), self._plan_next_backup)

    def _store_chunk(self, snapshot: EntryId) -> bool:
        """Write the received chunk and request the next. Return False if the backup has ended or failed."""
        total, data, cluster, node = self._operator.answer
        head = BackupHead(cluster, node, GROUP, snapshot.term, snapshot.index, 0, total, __version__)
        if not data or self._backup_header not in (None, head):
            return False
        if self._backup_header is None or self._draft is None:
            self._begin_file(head)
        self._backup_writer.append(data)
        self._offset += len(data)
        if self._offset < total:
            self._send_backup_request(encode_backup_read(snapshot, self._offset))
            return True
        with suppress(CorruptBackup):  # the leader's snapshot is corrupt; the next backup uses another
            self._finish_file()
        return False
