"""Receiving snapshots from a leader. A file is written as it arrives, and kept only if complete and verified.

`<group>-<term>-<index>.part` is such a file. After a restart a transfer continues after the last piece in it that can
be verified. After an error nothing of it is left, and it begins again.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator
from typing import Final

from aegis_replication._base.ids import GroupId, LogIndex
from aegis_replication.errors import DiskFailed, DiskFull, WrongIdentity
from aegis_replication.log import EntryId, SnapshotMeta
from aegis_replication.storage.files import Files, is_full
from aegis_replication.storage.snapshot_arrival import Arrival
from aegis_replication.storage.snapshot_format import HEAD, TRAILER_BYTES, snapshot_name
from aegis_replication.storage.snapshot_writing import AppendedFile

_READ_BYTES: Final = 1024 * 1024
_DAMAGED_CHUNKS_MAX: Final = 3  # damaged chunks in a row, after which all that came before them is in doubt, too


class _IncomingSnapshot:
    """One snapshot that is being received."""

    def __init__(self, file: AppendedFile, meta: SnapshotMeta, total_bytes: int, arrival: Arrival) -> None:
        self.file, self.meta, self.total_bytes, self.verifier = file, meta, total_bytes, arrival
        # Whether the directory was flushed, so that the file is found again after a power cut.
        self.has_durable_name = False
        # How many chunks were damaged since the last good one.
        self.damaged_chunks = 0


class FileSnapshotReceiver:
    """Receives a leader's snapshots, at most one of each group at a time, into the directory of snapshots."""

    def __init__(
        self,
        files: Files,
        path: str,
        cluster: str,
        publish: Callable[[GroupId, SnapshotMeta, AppendedFile], None],
        set_as_newest: Callable[[GroupId, SnapshotMeta, int], list[str]],
    ) -> None:
        """Receive into the directory `path`. Snapshots of another cluster than `cluster` are refused; "" allows any.

        The functions are methods of `FileSnapshots`. `publish` makes a complete file durable under its name.
        `set_as_newest` makes it the group's newest snapshot, and returns the files that are no longer needed.
        """
        self._files, self._path, self._cluster = files, path, cluster
        self._publish, self._set_as_newest = publish, set_as_newest
        self._transfers: dict[GroupId, _IncomingSnapshot] = {}
        # The snapshot of each group of which an earlier process left a part. Nothing in the file is trusted unread.
        self._partial_snapshots: dict[GroupId, EntryId] = {}

    def receive(self, group: GroupId, meta: SnapshotMeta, offset: int, total_bytes: int, data: bytes) -> int:
        """Write a chunk of the file that a leader sends, and return the offset that is wanted next.

        The bytes are verified as they arrive. A gap, a duplicate or a damaged chunk doesn't affect the data received
        earlier, and the offset says where to continue; only repeated damage restarts the transfer. The offset is
        `total_bytes` once the file is complete and verified. Call `publish` then.

        A chunk of another snapshot ends the transfer in progress if its offset is 0. Otherwise it is ignored, and 0 is
        returned.

        Raises WrongIdentity for a snapshot of another cluster or group, DiskFull if there is no space, and DiskFailed.
        After any of these, the partial file is removed.
        """
        with self._abort_on_error(group):
            coming = self._transfers.get(group)
            if coming is None or coming.meta != meta or coming.total_bytes != total_bytes:
                if offset != 0 or total_bytes < HEAD.size + TRAILER_BYTES:
                    return 0
                coming = self._open_part(group, meta, total_bytes)
                self._require_space(total_bytes)
            file, arrival = coming.file, coming.verifier
            if offset != file.size or offset + len(data) > total_bytes:
                return file.size
            is_good = arrival.take(data)
            coming.damaged_chunks = 0 if is_good else coming.damaged_chunks + 1
            if not arrival.received_bytes or coming.damaged_chunks > _DAMAGED_CHUNKS_MAX:
                self._abort_transfer(group)
                return 0
            if arrival.received_bytes > file.size:  # the whole chunk, or the good part of it
                file.append_unflushed([data[: arrival.received_bytes - file.size]])
            else:
                file.continue_at(arrival.received_bytes)
            return file.size

    def _require_space(self, size_bytes: int) -> None:
        """Raise the OSError of a full disk if so many bytes don't fit, before they fill the disk in vain."""
        free_bytes, total_bytes = self._files.space(self._path)
        if total_bytes and free_bytes < size_bytes:
            raise OSError(errno.ENOSPC, f"it takes {size_bytes:,} bytes, and {free_bytes:,} are free")

    def _open_part(
        self, group: GroupId, meta: SnapshotMeta, total_bytes: int, *, is_there: bool = False
    ) -> _IncomingSnapshot:
        """Open the file of a snapshot that is to come, a new one unless `is_there`. Gives up the group's other one."""
        self._abort_transfer(group)
        if not is_there and (earlier := self._partial_snapshots.pop(group, None)) is not None:
            with contextlib.suppress(OSError):  # the next start removes it then
                self._files.unlink(self._partial_file_path(group, earlier))
        where = f"the snapshot {meta.id} that the leader of group {group} sends"
        arrival = Arrival(where, group, meta, total_bytes, cluster=self._cluster)
        file = AppendedFile(self._files, self._partial_file_path(group, meta.id), is_there=is_there)
        coming = self._transfers[group] = _IncomingSnapshot(file, meta, total_bytes, arrival)
        return coming

    def _partial_file_path(self, group: GroupId, snapshot: EntryId) -> str:
        """Return the path of the file in which a snapshot is received."""
        return f"{self._path}/{snapshot_name(group, snapshot, 'part')}"

    # --- continuing after a restart ---

    def adopt_partial_file(self, group: GroupId, snapshot: EntryId) -> bool:
        """Remember the file that an earlier process was receiving into. False if the group has another one already."""
        return self._partial_snapshots.setdefault(group, snapshot) == snapshot

    def forget_partial_file(self, group: GroupId, index: LogIndex) -> list[str]:
        """Forget the part of a snapshot up to `index` or earlier, and return its path: the file is to be removed."""
        part = self._partial_snapshots.get(group)
        if part is None or part.index > index:
            return []
        self._partial_snapshots.pop(group, None)  # `receive` may do the same in another thread
        return [self._partial_file_path(group, part)]

    def can_resume(self, group: GroupId, meta: SnapshotMeta) -> bool:
        """Return whether an earlier process left a partial file of this snapshot and the group has no transfer."""
        return self._partial_snapshots.get(group) == meta.id and group not in self._transfers

    def reopen(self, group: GroupId, meta: SnapshotMeta, total_bytes: int) -> None:
        """Open the part that `can_resume` has found. `verify_reopened` comes next."""
        with self._abort_on_error(group):
            self._open_part(group, meta, total_bytes, is_there=True)
            del self._partial_snapshots[group]  # from now on `_transfers` has it

    def verify_reopened(self, group: GroupId) -> int:
        """Read the reopened part, cut it after its last good piece, and return its size then.

        May be called in another thread, while nothing is received for the group.
        """
        coming = self._transfers[group]
        file, arrival, total_bytes = coming.file, coming.verifier, coming.total_bytes
        with self._abort_on_error(group):
            self._files.forget_cached(file.handle)  # or what a failed flush didn't write could look as if it were there
            offset, end = 0, self._files.size(file.handle)
            while offset < end <= total_bytes:
                data = self._files.pread(file.handle, _READ_BYTES, offset)
                offset += len(data)
                if not data or not arrival.take(data):
                    break
            arrival.rewind_to_verified()
            file.continue_at(arrival.verified)
            if not arrival.verified:
                self._abort_transfer(group)
            return arrival.verified

    # --- flushing and keeping ---

    def unflushed_bytes(self, group: GroupId) -> int:
        """Return how many received bytes of the group's snapshot wait for a flush."""
        coming = self._transfers.get(group)
        return coming.file.unflushed_bytes if coming is not None else 0

    def flush(self, group: GroupId) -> None:
        """Flush what has been received. May be called in another thread, while nothing is received for the group."""
        if coming := self._transfers.get(group):
            with self._abort_on_error(group):
                coming.file.sync()
                if not coming.has_durable_name:
                    self._files.sync_directory(self._path)
                    coming.has_durable_name = True

    def publish(self, group: GroupId) -> None:
        """Flush the whole snapshot and name it, durably. May be called in another thread; `set_as_newest` is next."""
        coming = self._transfers[group]
        assert coming.verifier.is_whole, f"{coming.file.path} is not whole: {coming.verifier.verified} bytes are good"
        with self._abort_on_error(group):
            self._publish(group, coming.meta, coming.file)

    def set_as_newest(self, group: GroupId) -> list[str]:
        """Make the snapshot that `publish` has named the group's newest; returns the files to delete."""
        coming = self._transfers.pop(group)
        return self._set_as_newest(group, coming.meta, coming.file.size)

    # --- giving up ---

    @contextlib.contextmanager
    def _abort_on_error(self, group: GroupId) -> Iterator[None]:
        """Remove the group's part after an error in the block. An OSError becomes DiskFull or DiskFailed.

        After an error, bytes that weren't flushed may be gone, and a full disk needs the space.
        """
        try:
            yield
        except OSError as error:
            coming = self._transfers.get(group)
            what = f"{coming.file.path if coming else self._path}: the leader's snapshot can't be stored: {error}"
            self._abort_transfer(group)
            if is_full(error):
                raise DiskFull(f"{what}. Free space on this disk; the leader then sends it again") from error
            raise DiskFailed(what) from error
        except WrongIdentity:
            self._abort_transfer(group)
            raise

    def _abort_transfer(self, group: GroupId) -> None:
        """End the transfer in progress, if there is one, and remove its file."""
        if coming := self._transfers.pop(group, None):
            coming.file.drop()

    def forget(self, group: GroupId) -> None:
        """End a group's transfer, and forget what an earlier process left of one. The caller deletes the files."""
        self._partial_snapshots.pop(group, None)
        if coming := self._transfers.pop(group, None):
            coming.file.close()

    def close(self) -> None:
        """Close the files of unfinished transfers. The next process can continue with them."""
        for coming in self._transfers.values():
            coming.file.close()
        self._transfers.clear()
