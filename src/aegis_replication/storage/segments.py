"""The log's files, called segments: making, naming, opening and freeing them. See docs/internals/data-files.md.

A segment's size never changes, and its blocks are written before they are used. So a flush has no metadata to write.

* `0000000007.wal` is part of the log. It gets this name only after a header that says the same was flushed.
* `0000000003.free` holds nothing that is needed.
* `fill.tmp` is being filled with zeros.
* `reserve` is space for one more segment, reserved for a full disk.
"""

import contextlib
import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from struct import Struct as Layout
from typing import Final
from zlib import crc32

import msgspec

from aegis_replication.errors import UNDECODABLE, CorruptRecord, IncompatibleVersion, InvalidArgument, WrongIdentity
from aegis_replication.log.layout import RECORDS_START as RECORDS_START
from aegis_replication.log.layout import SEGMENT_BYTES as SEGMENT_BYTES
from aegis_replication.storage.base import FORMAT_VERSION, Identity
from aegis_replication.storage.files import Files, opened
from aegis_replication.storage.records import checksum_seed, is_cut_short, read_header
from aegis_replication.storage.repair import Damage
from aegis_replication.storage.snapshot_format import CHECKSUM, seal

SEGMENT_BYTES_MIN: Final = 16 * 1024
SEGMENT_BYTES_MAX: Final = 1024 * 1024 * 1024

FILL_STEP_BYTES: Final = 256 * 1024
_PRELOAD_STEP_BYTES: Final = 2 * 1024 * 1024
_MAGIC: Final = b"AEGISWAL"
_HEADER_LAYOUT = Layout("<8sHHIIQ")  # magic, format version, bytes of the name, segment id, segment bytes, incarnation
_PAGE_BYTES: Final = 4096  # an unreadable place is looked for page by page
_HEADER_BYTES: Final = 512  # one sector, so that it is written whole or not at all
_ZEROS = bytes(FILL_STEP_BYTES)
_FILE_NAME_PATTERN = re.compile(r"(\d{10})\.(wal|free)")
_FILL_NAME: Final = "fill.tmp"
_RESERVE_FILE_NAME: Final = "reserve"


@dataclass(eq=False, slots=True)
class Segment:
    """A segment that is open for writing. Its handles are -1 when it is closed."""

    id: int
    size: int
    buffered_handle: int  # writes need a flush
    durable: int  # writes are durable on return


def pack_segment_header(identity: Identity, segment: int, size: int) -> bytes:
    """Return the first sector of a segment. It holds its id, its size, and whose it is."""
    name = msgspec.msgpack.encode((identity.cluster, identity.node))
    fields = _HEADER_LAYOUT.pack(_MAGIC, identity.format_version, len(name), segment, size, identity.log_incarnation)
    header = seal(fields + name)
    if len(header) > _HEADER_BYTES:
        raise InvalidArgument(
            f"cluster name {identity.cluster!r} is too long for a segment's header: use 64 characters"
        )
    return header.ljust(_HEADER_BYTES, b"\0")


def read_segment_header(path: str, data: bytes) -> tuple[Identity, int, int]:
    """Return whose segment this is, its id and its size.

    Raises IncompatibleVersion for a later format, and CorruptRecord if `data` doesn't begin with a whole header.
    """
    if len(data) < _HEADER_BYTES:
        raise CorruptRecord(path, 0, f"a segment header of {_HEADER_BYTES} bytes", f"{len(data)} bytes")
    magic, version, name_bytes, segment, size, incarnation = _HEADER_LAYOUT.unpack_from(data)
    if magic != _MAGIC:
        raise CorruptRecord(path, 0, f"a segment header beginning with {_MAGIC!r}", f"{data[:8]!r}")
    after = _HEADER_LAYOUT.size + name_bytes
    checksum = crc32(data[:after])
    if after + CHECKSUM.size > _HEADER_BYTES or checksum != CHECKSUM.unpack_from(data, after)[0]:
        raise CorruptRecord(path, 0, "a segment header with a valid checksum", f"checksum {checksum:08x}")
    if any(data[after + CHECKSUM.size :]):
        raise CorruptRecord(path, after + CHECKSUM.size, "zero bytes after the segment's header", "others")
    if version > FORMAT_VERSION:
        raise IncompatibleVersion(
            f"{path} has format {version}, but this release supports 1 to {FORMAT_VERSION}: open it with a newer "
            "release"
        )
    try:
        cluster, node = msgspec.msgpack.decode(data[_HEADER_LAYOUT.size : after], type=tuple[str, str])
    except UNDECODABLE as error:
        raise CorruptRecord(path, _HEADER_LAYOUT.size, "the names of cluster and node", str(error)) from None
    return Identity(cluster, node, incarnation, version), segment, size


class SegmentFiles:
    """The directory of the segments of one log."""

    def __init__(self, files: Files, path: str, identity: Identity, segment_bytes: int) -> None:
        """`segment_bytes` is the size of new segments. Raises InvalidArgument if it isn't allowed."""
        if not SEGMENT_BYTES_MIN <= segment_bytes <= SEGMENT_BYTES_MAX or segment_bytes % RECORDS_START:
            raise InvalidArgument(
                f"segment_bytes = {segment_bytes}: must be a multiple of {RECORDS_START} from {SEGMENT_BYTES_MIN} to "
                f"{SEGMENT_BYTES_MAX}; try {SEGMENT_BYTES}"
            )
        self._files, self.path, self.identity, self.segment_bytes = files, path, identity, segment_bytes
        # Names of the free files, oldest first.
        self._free_files: deque[str] = deque()
        # Handle of the file that is being filled, or -1, and how many of its bytes are written.
        self._zero_fill_handle, self._zero_filled_bytes = -1, 0
        # Segments whose header is damaged, and known from their first record.
        self.damage: dict[int, Damage] = {}
        # Whether space for one more segment is reserved.
        self.has_reserve = False

    @property
    def free_count(self) -> int:
        """The number of free files."""
        return len(self._free_files)

    def path_of(self, segment: int) -> str:
        """Return the path of a segment that is part of the log."""
        return f"{self.path}/{segment:010}.wal"

    def find(self, *, read_only: bool = False) -> list[int]:
        """Return the ids of the log's segments, ascending. Raises CorruptRecord if one is missing in between.

        Files that a crash left half filled are removed, and the names found are durable, unless `read_only`.
        """
        segments = []
        for name in self._files.list(self.path):
            match = _FILE_NAME_PATTERN.fullmatch(name)
            if match is None:
                if name == _RESERVE_FILE_NAME and self._has_segment_size(f"{self.path}/{name}"):
                    self.has_reserve = True
                elif name in (_FILL_NAME, _RESERVE_FILE_NAME) and not read_only:
                    self._files.unlink(f"{self.path}/{name}")
            elif match[2] == "free":
                self._free_files.append(name)
            else:
                segments.append(int(match[1]))
        for segment, following in pairwise(segments):
            if following != segment + 1:
                raise CorruptRecord(self.path_of(segment + 1), 0, f"segment {segment + 1} of the log", "no such file")
        if not read_only:
            self._files.sync_directory(self.path)
        return segments

    def ids(self) -> list[int]:
        """Return the ids of the segments that exist, ascending. Unlike `find`, this accepts gaps."""
        matches = map(_FILE_NAME_PATTERN.fullmatch, self._files.list(self.path))
        return [int(match[1]) for match in matches if match and match[2] == "wal"]

    def remove_half_filled(self) -> None:
        """Remove the file that a crash may have left half filled."""
        with contextlib.suppress(FileNotFoundError):
            self._files.unlink(f"{self.path}/{_FILL_NAME}")

    def _has_segment_size(self, path: str) -> bool:
        """Return whether the file has the size of a new segment."""
        with opened(self._files, path, "read") as handle:
            return self._files.size(handle) == self.segment_bytes

    def remove_unused(self) -> bool:
        """Remove segments without a record, which a crash can leave. Returns whether that leaves no file of a log."""
        for segment in self.find():
            if self.has_record(segment):
                return False
            self._files.unlink(self.path_of(segment))
        return not self._free_files

    def has_record(self, segment: int) -> bool:
        """Return whether anything was written to a segment after its header."""
        with opened(self._files, self.path_of(segment), "read") as handle:
            return bool(self._files.pread(handle, SEGMENT_BYTES_MIN, RECORDS_START).strip(b"\0"))

    def load(self, segment: int, *, read_only: bool = False) -> bytes:
        """Return the content of a segment, with its header checked.

        Raises CorruptRecord for damage, and WrongIdentity if the segment is from another directory.
        """
        path = self.path_of(segment)
        with opened(self._files, path, "read" if read_only else "write") as handle:
            if not read_only:
                # What a process wrote before it was killed may be in the system's memory only. It counts from now on,
                # so it must be durable first.
                self._files.sync(handle)
                self._files.forget_cached(handle)
            size = self._files.size(handle)
            data = self._read_all(path, handle, size)
        try:
            owner, id_, header_size = read_segment_header(path, data[:_HEADER_BYTES])
        except CorruptRecord as error:
            self._repair_header(segment, data, error, any_size=read_only)
            return data
        own = self.identity
        if (owner.cluster, owner.node, owner.incarnation) != (own.cluster, own.node, own.log_incarnation):
            raise WrongIdentity(
                f"{path} belongs to node {owner.node} of cluster {owner.cluster} (incarnation "
                f"{owner.incarnation:016x}), its directory to node {own.node} of {own.cluster} "
                f"({own.log_incarnation:016x}): restore the directory's own files"
            )
        if id_ != segment:
            raise CorruptRecord(path, 0, f"the header of segment {segment}", f"that of segment {id_}")
        if size != header_size:
            raise CorruptRecord(path, min(size, header_size), f"a file of {header_size} bytes", f"{size} bytes")
        return data

    def load_readable(self, segment: int) -> bytes:
        """Return the unchecked content of a segment, with zeros for the pages that can't be read."""
        pages = []
        with opened(self._files, self.path_of(segment), "read") as handle:
            for offset in range(0, self._files.size(handle), _PAGE_BYTES):
                try:
                    pages.append(self._files.pread(handle, _PAGE_BYTES, offset))
                except OSError:
                    pages.append(bytes(_PAGE_BYTES))
        return b"".join(pages)

    def _read_all(self, path: str, handle: int, size: int) -> bytes:
        """Return the file's bytes. Raises CorruptRecord, with its place, for the first page that can't be read."""
        try:
            return self._files.pread(handle, size, 0)
        except OSError as error:
            for offset in range(0, size, _PAGE_BYTES):
                try:
                    self._files.pread(handle, min(_PAGE_BYTES, size - offset), offset)
                except OSError:
                    raise CorruptRecord(path, offset, "bytes that can be read", str(error)) from error
            raise

    def _repair_header(self, segment: int, data: bytes, error: CorruptRecord, *, any_size: bool) -> None:
        """Note the right header in `damage` if the first record proves whose segment it is; else raise `error`."""
        seed = checksum_seed(self.identity.log_incarnation)
        if read_header(seed, segment, data, RECORDS_START) is None:
            raise error
        # A torn flush note can destroy the header of a segment that was made with another `segment_bytes`.
        has_other_size = len(data) != self.segment_bytes and not any_size
        if has_other_size and (len(data) % RECORDS_START or is_cut_short(seed, segment, data)):
            raise error
        header = pack_segment_header(self.identity, segment, len(data))
        self.damage[segment] = Damage(error.path, 0, error.expected, error.found, is_whole=True, data=header)

    def open(self, segment: int) -> Segment:
        """Open a segment for writing."""
        path = self.path_of(segment)
        plain = self._files.open(path, "write")
        return Segment(segment, self._files.size(plain), plain, self._files.open(path, "write", dsync=True))

    def close(self, segment: Segment) -> None:
        """Close both handles of a segment."""
        for handle in (segment.buffered_handle, segment.durable):
            if handle >= 0:
                self._files.close(handle)
        segment.buffered_handle = segment.durable = -1

    # --- the next segment ---

    @property
    def filled_bytes(self) -> int:
        """How many bytes of the next segment are filled; 0 if none is being filled."""
        return self._zero_filled_bytes if self._zero_fill_handle >= 0 else 0

    def prepare_step(self, segment: int) -> bool:
        """Do one step towards a new segment, a flush of at most FILL_STEP_BYTES. Returns whether it is ready now."""
        while self._zero_fill_handle < 0 and self._free_files:
            if self._reuse_free_file(self._free_files[0], segment):
                return True
        with self._filling() as handle:
            step = min(FILL_STEP_BYTES, self.segment_bytes - self._zero_filled_bytes)
            self._files.pwritev(handle, (_ZEROS[:step],), self._zero_filled_bytes)
            self._zero_filled_bytes += step
            if self._zero_filled_bytes < self.segment_bytes:
                self._files.sync(handle)
                return False
            self._publish_segment(handle, f"{self.path}/{_FILL_NAME}", segment)
        self.stop()
        return True

    def prepare_now(self, segment: int) -> None:
        """Create a segment immediately for a waiting write. Its space is allocated but not zero-filled."""
        if self._zero_fill_handle < 0 and self._free_files and self.prepare_step(segment):
            return
        with self._filling() as handle:
            self._files.allocate(handle, self.segment_bytes)
            self._publish_segment(handle, f"{self.path}/{_FILL_NAME}", segment)
        self.stop()

    def preload(self, segment: int) -> None:
        """Read a segment into the page cache. A write to part of an uncached page would wait for the disk."""
        with contextlib.suppress(OSError), opened(self._files, self.path_of(segment), "read") as handle:
            for offset in range(0, self.segment_bytes, _PRELOAD_STEP_BYTES):
                self._files.pread(handle, _PRELOAD_STEP_BYTES, offset)

    @contextlib.contextmanager
    def _filling(self) -> Iterator[int]:
        """Yield the handle of the file that is being filled, which is created if there is none.

        An OSError removes the half-filled file, because there is no space for the rest. Others may need its space more.
        """
        path = f"{self.path}/{_FILL_NAME}"
        if self._zero_fill_handle < 0:
            self._zero_fill_handle, self._zero_filled_bytes = self._files.open(path, "create"), 0
        try:
            yield self._zero_fill_handle
        except OSError:
            self.stop()
            with contextlib.suppress(OSError):  # it has another name already, or the next start removes it
                self._files.unlink(path)
            raise

    # --- the reserve ---

    def make_reserve(self) -> None:
        """Reserve space for one more segment. Raises OSError if the disk is full."""
        path = f"{self.path}/{_RESERVE_FILE_NAME}"
        while self._free_files and not self.has_reserve:
            name = f"{self.path}/{self._free_files.popleft()}"
            if self._has_segment_size(name):
                self._files.rename(name, path)
                self.has_reserve = True
            else:
                self._files.unlink(name)
        if not self.has_reserve:
            with opened(self._files, path, "create") as handle:
                try:
                    self._files.allocate(handle, self.segment_bytes)
                    self._files.sync(handle)
                except OSError:
                    with contextlib.suppress(OSError):
                        self._files.unlink(path)
                    raise
            self.has_reserve = True
        self._files.sync_directory(self.path)

    def use_reserve(self, segment: int) -> None:
        """Turn the reserve into a new segment."""
        path = f"{self.path}/{_RESERVE_FILE_NAME}"
        with opened(self._files, path, "write") as handle:
            self._publish_segment(handle, path, segment)
        self.has_reserve = False

    def _reuse_free_file(self, name: str, segment: int) -> bool:
        """Turn the oldest free file, `name`, into a new segment. False if it had another size and was removed."""
        path = f"{self.path}/{name}"
        with opened(self._files, path, "write") as handle:
            fits = self._files.size(handle) == self.segment_bytes
            if fits:
                self._publish_segment(handle, path, segment)
        self._free_files.popleft()
        if not fits:
            self._files.unlink(path)
        return fits

    def _publish_segment(self, handle: int, path: str, segment: int) -> None:
        """Write the header, flush it, name the file and flush the name. So a .wal file always has its header."""
        header = pack_segment_header(self.identity, segment, self.segment_bytes)
        self._files.pwritev(handle, (header,), 0)
        self._files.sync(handle)
        self._files.rename(path, self.path_of(segment))
        self._files.sync_directory(self.path)

    # --- freeing segments ---

    def free_segment(self, segment: int) -> None:
        """Free a segment in which nothing is needed, so that it can become a later one. The log must say so durably."""
        name = f"{segment:010}.free"
        self._files.rename(self.path_of(segment), f"{self.path}/{name}")
        # The name must be durable before the file gets its next header. Otherwise a crash could bring back the old name
        # with the new header.
        self._files.sync_directory(self.path)
        self._free_files.append(name)

    def remove_surplus_free_file(self, keep: int) -> bool:
        """Remove one free file if there are more than `keep`. Returns whether there were."""
        if len(self._free_files) <= keep:
            return False
        self._files.unlink(f"{self.path}/{self._free_files.popleft()}")
        return True

    def stop(self) -> None:
        """Close the half-filled file. The next start removes it."""
        if self._zero_fill_handle >= 0:
            self._files.close(self._zero_fill_handle)
            self._zero_fill_handle = -1
