"""The file of a backup: a description, then a snapshot's file for each group. See docs/internals/data-files.md.

Format 1 holds the only group of a cluster. Format 2 holds a catalog and its shards, each after its length.
Format 3 is like format 2, with or without shards, and ends with a snapshot of the CRDT objects.
"""

import os
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from struct import Struct as Layout
from typing import IO, BinaryIO, Final, cast
from zlib import crc32

import msgspec

from aegis_replication._base.ids import OWN_GROUP, GroupId
from aegis_replication._core.protocol.backup_head import BackupHead as BackupHead
from aegis_replication.errors import UNDECODABLE, CorruptRecord, IncompatibleVersion, StorageError
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.files import Files, RealFiles
from aegis_replication.storage.output_file import Draft, resolve_output
from aegis_replication.storage.snapshot_format import CHECKSUM, Framing, is_sealed, pack_head, seal
from aegis_replication.storage.snapshot_reader import SnapshotReader
from aegis_replication.storage.snapshot_writing import AppendedFile, writing_snapshot

BACKUP_FORMAT_VERSION: Final = 3
MAGIC: Final = b"AEGISBAK"
SQLITE_MAGIC: Final = b"SQLite format 3\0"
_HEAD_LAYOUT = Layout("<8sHHI")  # magic, format version, 0, bytes of the description
_LENGTH_LAYOUT = Layout("<Q")  # bytes of the snapshot that follows
_SIZE_DIGITS: Final = 20
_DESCRIPTION_BYTES_MAX: Final = 64 * 1024
_OTHER_FORMATS: Final = {
    b'{"key': "this is an export: use `aegis import`",
    SQLITE_MAGIC: (
        "this is an SQLite file: found a cluster from it with `aegis restore FILE --state-machine MODULE:CLASS`, or "
        "with state_machine= in Python"
    ),
    b"\x1f\x8b": "this is compressed with gzip: unpack it into a file with `gzip -dc`, and give that file",
    b"\x28\xb5\x2f\xfd": "this is compressed with zstd: unpack it into a file with `zstd -dc`, and give that file",
    b"\xfd7zXZ": "this is compressed with xz: unpack it into a file with `xz -dc`, and give that file",
    **dict.fromkeys(
        (b"\xff\xfe", b"\xef\xbb\xbf"),  # byte order marks
        "this was saved as text, as by PowerShell's > or |, which destroys a backup: run `aegis backup FILE` again",
    ),
}


def backup_draft(path: str, *, overwrite: bool) -> Draft:
    """Return the Draft of a backup at `path`.

    Raises StorageError if `path` can't be written, is not a regular file or a link to one, or exists without
    `overwrite`.
    """
    target = resolve_output(path, StorageError)
    if os.path.exists(path) and not overwrite:
        raise StorageError(f"{path} already exists: give another name, or overwrite it (--force, overwrite=True)")
    try:
        return Draft(target).create()
    except OSError as error:
        raise StorageError(f"{path}: {error.strerror}: give a writable path") from None


class BackupWriter:
    """Writes a backup to the open file `handle`, which the caller closes. `path` is only the name in messages."""

    def __init__(self, path: str, handle: int, files: Files | None = None) -> None:
        self.path, self._handle, self._files = path, handle, files or RealFiles()
        self._file: AppendedFile
        self._head: BackupHead
        # Of the group that is being written piece by piece: where its length is stored, and its checksums.
        self._part_offset = 0
        self._framing: Framing

    def begin(self, head: BackupHead) -> None:
        """Begin the file, and discard what was written before. Raises DiskFailed.

        `head.snapshot_bytes` is the size of the snapshot file that `append` is given next, or 0 if only parts follow.
        """
        is_prefixed = head.has_objects and head.snapshot_bytes > 0
        self._head = msgspec.structs.replace(
            head, snapshot_bytes=head.snapshot_bytes + is_prefixed * _LENGTH_LAYOUT.size
        )
        with writing_snapshot(self.path, "backup"):
            if self._files.size(self._handle):
                os.ftruncate(self._handle, 0)
        self._file = AppendedFile(self._files, self.path, handle=self._handle)
        self.append(_pack_description(self._head) + (_LENGTH_LAYOUT.pack(head.snapshot_bytes) if is_prefixed else b""))

    def begin_part(self, group: GroupId, meta: SnapshotMeta) -> None:
        """Begin the snapshot of the next group, or of the objects. Raises DiskFailed."""
        head = pack_head(group, meta, self._head.cluster)
        self._part_offset, self._framing = self._file.size, Framing(head)
        self.append(bytes(self._length_bytes) + head)

    def append_piece(self, piece: bytes) -> None:
        """Append one piece of the group's state. Raises DiskFailed."""
        self.append(self._framing.piece_head(piece) + piece)

    def end_part(self) -> None:
        """End the group's snapshot, and enter its length before it and in the description. Raises DiskFailed."""
        self.append(self._framing.trailer())
        size = self._file.size - self._part_offset
        self._head = msgspec.structs.replace(self._head, snapshot_bytes=self._head.snapshot_bytes + size)
        with writing_snapshot(self.path, "backup"):
            if self._length_bytes:
                length = _LENGTH_LAYOUT.pack(size - self._length_bytes)
                self._files.pwritev(self._file.handle, (length,), self._part_offset)
            self._files.pwritev(self._file.handle, (_pack_description(self._head),), 0)

    @property
    def _length_bytes(self) -> int:
        """The size of the length before each snapshot. Format 1 has none."""
        return _LENGTH_LAYOUT.size if self._head.shards or self._head.has_objects else 0

    def append(self, data: bytes) -> None:
        """Append bytes of the snapshot's file. Raises DiskFailed."""
        with writing_snapshot(self.path, "backup"):
            self._file.append([data])

    def finish(self) -> BackupHead:
        """Flush the file, verify what the disk holds, and return its head. Raises CorruptRecord or DiskFailed."""
        with writing_snapshot(self.path, "backup"):
            self._file.sync(evicts=True)
            with BackupReader(self.path, files=self._files, handle=self._handle) as backup:
                backup.verify()
        return self._head


def _pack_description(head: BackupHead) -> bytes:
    """Return the first bytes of a backup. Their length doesn't depend on `snapshot_bytes`."""
    description = msgspec.json.encode(head) + b" " * (_SIZE_DIGITS - len(str(head.snapshot_bytes)))
    version = 3 if head.has_objects else 2 if head.shards else 1
    return seal(_HEAD_LAYOUT.pack(MAGIC, version, 0, len(description)) + description)


class BackupPart(msgspec.Struct, frozen=True):
    """The snapshot of one group in a backup."""

    meta: SnapshotMeta
    piece_count: int
    start: int  # in the file
    size_bytes: int


class BackupReader:
    """An open backup, for a `with` block. Its description is verified at once, the rest while `pieces` reads it."""

    def __init__(
        self, path: str, *, files: Files | None = None, stream: Iterable[bytes] | None = None, handle: int | None = None
    ) -> None:
        """Read the file at `path`, a temporary copy of `stream`, or the open file `handle`, which stays open.

        In the latter cases, `path` is only the name in messages.
        Raises StorageError if there is no such file, CorruptRecord for damage, or IncompatibleVersion.
        """
        self.path = path
        files = files or RealFiles()
        if stream is None and handle is None and isinstance(files, RealFiles):
            refuse_stream(path)
            path = os.path.realpath(path)  # people keep a link to their latest backup
        with ExitStack() as on_error:
            try:
                if handle is None:
                    handle = files.open(path, "read") if stream is None else _spool(path, stream)
                    on_error.callback(files.close, handle)
                fixed = files.pread(handle, _HEAD_LAYOUT.size, 0)  # fails for a directory, which can be opened
            except OSError as error:
                raise StorageError(f"{path}: {error.strerror}: give a backup file written by `aegis backup`") from None
            self._files, self._handle = files, handle
            rest = files.pread(handle, _DESCRIPTION_BYTES_MAX, _HEAD_LAYOUT.size)
            self.head, self._snapshot_offset = self._read_head(fixed, rest)
            if (size := files.size(handle)) != self.size:
                what = "the end of the file" if size < self.size else "it has trailing data"
                raise CorruptBackup(path, min(size, self.size), f"{self.size:,} bytes in all", f"{size:,}: {what}")
            self.parts = self._find_parts()
            self._closing = on_error.pop_all()

    def _find_parts(self) -> dict[GroupId, BackupPart]:
        """Return the snapshot of each group, with its head and trailer verified. Raises CorruptRecord."""
        head, start, parts = self.head, self._snapshot_offset, dict[GroupId, BackupPart]()
        while start < self.size:
            size = head.snapshot_bytes
            if head.shards or head.has_objects:
                size = int.from_bytes(self._files.pread(self._handle, _LENGTH_LAYOUT.size, start), "little")
                if start + _LENGTH_LAYOUT.size + size > self.size:
                    raise CorruptBackup(self.path, start, "the length of a snapshot", f"{size:,}")
                start += _LENGTH_LAYOUT.size
            with self._open(start, size) as snapshot:
                parts[snapshot.group] = BackupPart(snapshot.meta, snapshot.piece_count, start, size)
            if snapshot.cluster not in ("", head.cluster):
                of = f"one of cluster {snapshot.cluster}"
                raise CorruptBackup(self.path, start, f"a snapshot of its head's cluster {head.cluster}", of)
            start += size
        found = {group: part.meta.id for group, part in parts.items()}
        is_complete = len(parts) == 1 + head.shards + head.has_objects and (OWN_GROUP in parts) == head.has_objects
        if found.get(head.group) != (head.term, head.index) or not is_complete:
            raise CorruptBackup(self.path, self._snapshot_offset, f"the snapshot of its head, {head}", f"{found}")
        return parts

    def _read_head(self, fixed: bytes, rest: bytes) -> tuple[BackupHead, int]:
        """Return the description, and the offset at which the snapshot begins."""
        refuse_other_format(self.path, fixed)
        if len(fixed) < _HEAD_LAYOUT.size or not fixed.startswith(MAGIC):
            raise CorruptBackup(self.path, 0, f"a backup beginning with {MAGIC!r}", f"{fixed[:8]!r}")
        _, version, _, size = _HEAD_LAYOUT.unpack(fixed)
        head = fixed + rest[: size + CHECKSUM.size]
        if len(head) != _HEAD_LAYOUT.size + size + CHECKSUM.size or not is_sealed(head):
            found = f"checksum {crc32(fixed + rest[:size]):08x}"
            raise CorruptBackup(self.path, 0, "a header with a valid checksum", found)
        if version > BACKUP_FORMAT_VERSION:
            raise IncompatibleVersion(
                f"{self.path} is a backup of format {version}, but this release supports 1 to "
                f"{BACKUP_FORMAT_VERSION}: restore it with a newer release"
            )
        try:
            return msgspec.json.decode(rest[:size], type=BackupHead), len(head)
        except UNDECODABLE as error:
            raise CorruptBackup(self.path, _HEAD_LAYOUT.size, "a backup's description", str(error)) from None

    @property
    def meta(self) -> SnapshotMeta:
        """The meta of the only group or the catalog: its last entry, and who the members were."""
        return self.parts[self.head.group].meta

    @property
    def shards(self) -> list[GroupId]:
        """The shards in the backup, in ascending order."""
        return sorted(self.parts.keys() - {self.head.group, OWN_GROUP})

    @property
    def piece_count(self) -> int:
        """The number of pieces in all snapshots."""
        return sum(part.piece_count for part in self.parts.values())

    @property
    def size(self) -> int:
        """The file's length in bytes."""
        return self._snapshot_offset + self.head.snapshot_bytes

    def pieces(self, group: GroupId | None = None) -> Iterator[bytes]:
        """Yield the verified pieces of `group`, or else of the only group or the catalog. Raises CorruptRecord."""
        part = self.parts[self.head.group if group is None else group]
        with self._open(part.start, part.size_bytes) as snapshot:
            yield from snapshot.pieces()

    def verify(self) -> None:
        """Read all of the backup. Raises CorruptRecord."""
        for group in self.parts:
            deque(self.pieces(group), maxlen=0)

    @contextmanager
    def _open(self, start: int, size: int) -> Iterator[SnapshotReader]:
        """Yield a reader of the snapshot at `start`. Its errors are raised with their offsets in the whole file."""
        try:
            yield SnapshotReader(self._files, self.path, part=(self._handle, start, size))
        except CorruptRecord as error:
            raise CorruptBackup(self.path, start + error.offset, error.expected, error.found) from None

    def close(self) -> None:
        """Close the file."""
        self._closing.close()
        self._handle = -1

    def __enter__(self) -> BackupReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class CorruptBackup(CorruptRecord):
    """A backup is damaged. Nothing was restored from it."""

    def __init__(self, path: str, offset: int, expected: str, found: str) -> None:
        super().__init__(path, offset, expected, found)
        self.args = (
            f"{path}: damaged at byte {offset}: expected {expected}, found {found}. Nothing was changed: take another "
            "copy of this backup, or an earlier one",
        )


def spool_file() -> BinaryIO:
    """Return a file without a name in TMPDIR. Raises OSError instead of choosing another directory."""
    file: IO[bytes] = tempfile.TemporaryFile(dir=os.getenv("TMPDIR") or None)  # noqa: SIM115
    return cast(BinaryIO, file)  # on Windows, it is a wrapper of one


def _spool(name: str, stream: Iterable[bytes]) -> int:
    """Copy `stream` to a temporary file without a name, and return its descriptor. Stops early if it is no backup."""
    try:
        with spool_file() as file:
            first = b""
            for chunk in stream:
                file.write(chunk)
                first += chunk[: len(MAGIC) - len(first)]
                if not MAGIC.startswith(first):
                    break
            file.flush()
            return os.dup(file.fileno())
    except OSError as error:
        raise StorageError(f"{name} can't be copied to a temporary file: {error.strerror}: check TMPDIR") from None


def refuse_other_format(path: str, first: bytes) -> None:
    """Raise CorruptBackup, with the cause as its message, if a file that begins with `first` has another format."""
    causes = [cause for magic, cause in _OTHER_FORMATS.items() if first.startswith(magic)]
    if causes or not first:
        error = CorruptBackup(path, 0, "a backup", f"{first!r}")
        error.args = (f"{path}: {causes[0] if first else 'this is empty: check the command that wrote it'}",)
        raise error


def is_backup(path: str | os.PathLike[str]) -> bool:
    """Return whether the file begins like a backup. Raises OSError if it cannot be read."""
    refuse_stream(path)
    with open(path, "rb") as file:
        return file.read(len(MAGIC)) == MAGIC


def refuse_stream(path: str | os.PathLike[str]) -> None:
    """Raise StorageError if `path` is a pipe, socket or device. Backups and snapshots are read with random access."""
    if os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path)):
        raise StorageError(f"{path} is a pipe, socket or device: copy it to a regular file, and use that")
