"""A node's storage in memory: for tests, and for embedded databases whose data may end with the process."""

import builtins
import errno
import os
from collections.abc import Sequence
from itertools import count
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import DiskFailed
from aegis_replication.log import Entry, HardState, LogWrite, RecoveredGroup
from aegis_replication.storage.base import Identity, StorageStats
from aegis_replication.storage.files import Mode
from aegis_replication.storage.flush_policy import FlushPolicy
from aegis_replication.storage.live import LiveRecords
from aegis_replication.storage.snapshots import FileSnapshots

_SNAPSHOTS_DIRECTORY: Final = "snapshots"


class MemoryStorage:
    """A storage that lives as long as this object. `close` and another `recover` are like a node's restart."""

    def __init__(self, identity: Identity) -> None:
        self.identity = identity
        self.flushes = FlushPolicy(can_change=False)
        files = MemoryFiles()
        files.make_directory(_SNAPSHOTS_DIRECTORY)
        # Kept as files in memory, so that nodes on disks and in memory can send each other the same bytes.
        self.snapshots = FileSnapshots(files, _SNAPSHOTS_DIRECTORY, cluster=identity.cluster)
        # The table of needed records that a log on disk has, too. All places in it are 0.
        self._live_records = LiveRecords()
        self._entries: dict[GroupId, list[Entry]] = {}
        self._failure_reason: str | None = None
        self.clocks = b""  # what a data directory keeps in its file `clocks`

    notes: tuple[str, ...] = ()
    room_bytes: int | None = None  # memory never counts as full

    def recover(self) -> dict[GroupId, RecoveredGroup]:
        """Return what was written so far."""
        newest = self.snapshots.find()
        self.snapshots.remove_leftovers()
        for group, meta in sorted(newest.items()):  # the node may have stopped before it wrote a snapshot to the log
            records = self._live_records.of(group)
            if records.snapshot is None or records.snapshot.index < meta.index:
                state = records.hard_state or HardState()
                state = replace(state, term=meta.term, voted_for=None) if state.term < meta.term else state
                self._apply_write(LogWrite(group, 0, state, snapshot=meta))
        found = {}
        for group, records in sorted(self._live_records.groups.items()):
            state = records.hard_state or HardState()
            found[group] = RecoveredGroup(state, records.base, list(self._entries[group]), newest.get(group))
        return found

    def write(self, writes: Sequence[LogWrite], *, durable: bool) -> None:
        """Keep all `writes`. There is nothing to flush."""
        self._check_not_failed()
        for write in writes:
            self._apply_write(write)

    def _apply_write(self, write: LogWrite) -> None:
        """Apply one group's write."""
        live, group = self._live_records, write.group
        if write.is_gone:
            live.forget(group)
            self._entries.pop(group, None)
            return
        records, held = live.of(group), self._entries.setdefault(group, [])
        base = records.base_after(write)
        if base is not None:
            live.place_base(records, base, 0, 0)
            del held[: len(held) - len(records.places)]
        if write.hard_state is not None:
            live.place_hard_state(records, write.hard_state, 0, 0)
        for entry in write.entries:
            live.place_entry(records, entry, 0, len(entry.frame))
            del held[len(records.places) - 1 :]
            held.append(entry)

    def flush(self) -> None:
        """Do nothing but refuse after `fail`."""
        self._check_not_failed()

    def begin_flush(self) -> tuple[Sequence[int], int]:
        """Return no descriptors: nothing waits for a flush."""
        self._check_not_failed()
        return (), 0

    def end_flush(self, position: int) -> None:
        """Do nothing."""

    def fail(self, why: str) -> DiskFailed:
        """Refuse every call from now on, and return the error to raise."""
        self._failure_reason = self._failure_reason or why
        return DiskFailed(self._failure_reason)

    def _check_not_failed(self) -> None:
        """Raise DiskFailed if `fail` was called."""
        if self._failure_reason is not None:
            raise DiskFailed(self._failure_reason)

    def mark(self, *, durable: bool = True) -> None:
        """Do nothing but refuse after `fail`."""
        self._check_not_failed()

    def mark_sharded(self) -> None:
        """Make the identity that of a sharded node."""
        self._check_not_failed()
        self.identity = self.identity.with_shards()

    def maintain(self) -> bool:
        """Return False: there is nothing to maintain."""
        self._check_not_failed()
        return False

    def stats(self) -> StorageStats:
        """Return the storage statistics for the node's status."""
        size = self._live_records.total_bytes + self.snapshots.total_bytes
        return StorageStats(self.flushes.count, 0.0, 0.0, "memory", size, size, 0, "memory")

    def close(self) -> None:
        """Close the snapshots' files. Everything is kept, and `recover` returns it again."""
        self.snapshots.close()


class MemoryFiles:
    """Files in memory, which are always durable. `storage.files.Files` says what each call does."""

    def __init__(self) -> None:
        self._directories = {""}
        self._files: dict[str, bytearray] = {}
        self._handles: dict[int, bytearray] = {}
        self._handle_numbers = count(1)

    def make_directory(self, path: str) -> None:
        """Note that the directory exists."""
        self._directories.add(path)

    def list(self, path: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        if path not in self._directories:
            raise _file_not_found_error(path)
        # Of a copy, since a thread may name or delete a snapshot meanwhile.
        return sorted(name.removeprefix(f"{path}/") for name in [*self._files] if name.rpartition("/")[0] == path)

    def open(self, path: str, mode: Mode, *, dsync: bool = False) -> int:
        """Open or create a file, and return a new handle."""
        if mode == "create":
            if path in self._files:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
            self._files[path] = bytearray()
        if path not in self._files:
            raise _file_not_found_error(path)
        handle = next(self._handle_numbers)
        self._handles[handle] = self._files[path]
        return handle

    def close(self, handle: int) -> None:
        """Forget the handle; the file stays."""
        del self._handles[handle]

    def size(self, handle: int) -> int:
        """Return the file's length in bytes."""
        return len(self._handles[handle])

    def pread(self, handle: int, size: int, offset: int) -> bytes:
        """Return `size` bytes at `offset`, and fewer only where the file ends."""
        return bytes(self._handles[handle][offset : offset + size])

    def forget_cached(self, handle: int) -> None:
        """Do nothing: memory has no cache."""

    def pwritev(self, handle: int, buffers: Sequence[bytes | memoryview], offset: int) -> None:
        """Write all buffers at `offset`; a gap before it is filled with zeros."""
        content, data = self._handles[handle], b"".join(buffers)
        if offset > len(content):
            content.extend(bytes(offset - len(content)))
        content[offset : offset + len(data)] = data

    def allocate(self, handle: int, size: int) -> None:
        """Extend the file with zeros to at least `size` bytes."""
        content = self._handles[handle]
        content.extend(bytes(max(0, size - len(content))))

    def sync(self, handle: int) -> None:
        """Do nothing: bytes count as durable when they are written."""

    def rename(self, source: str, target: str) -> None:
        """Give a file another name, replacing a file that had it."""
        if source not in self._files:
            raise _file_not_found_error(source)
        self._files[target] = self._files.pop(source)

    def unlink(self, path: str) -> None:
        """Remove a file. Raises FileNotFoundError if there is none."""
        if self._files.pop(path, None) is None:
            raise _file_not_found_error(path)

    def sync_directory(self, path: str) -> None:
        """Do nothing: names count as durable when they are made."""

    def lock(self, path: str, owner: bytes | None) -> int:
        """Return a handle of the lock file. No other process can reach it, so none is kept out."""
        if owner is not None:
            self._files.setdefault(path, bytearray(owner))
        return self.open(path, "write")

    def space(self, path: str) -> tuple[int, int]:
        """Return (0, 0): free and total bytes are unknown."""
        return 0, 0

    def filesystem(self, path: str) -> str:
        """Return "memory" as the type of the file system."""
        return "memory"


def _file_not_found_error(path: str) -> FileNotFoundError:
    """Return the error that the system raises for a missing file."""
    return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
