"""The interface of the embedded database, which RocksDB and the simulator implement."""

from collections.abc import Collection, Iterator
from typing import Final, Protocol, TypeAlias

from aegis_replication.errors import CorruptRecord

AFTER_ALL_KEYS: Final = b"\xff" * 9
"""A bound above every key of the database."""

Write: TypeAlias = tuple[bytes, bytes | None]
"""A key and its new value. None deletes the key."""


class RowDatabase(Protocol):
    """An ordered map of bytes. A crash may lose the latest batches, but none from before the last flush.

    A read that meets damaged data sets `damage` and raises it.
    """

    path: str
    damage: CorruptRecord | None
    full: str  # why the database lacks disk space or file descriptors; "" once a write has succeeded again

    @property
    def size_bytes(self) -> int:
        """The size of the database's files."""

    @property
    def live_bytes(self) -> int:
        """The size of its files without those that only open scans still use."""

    @property
    def compaction_bytes(self) -> int:
        """The most that one compaction of the present files writes before it frees any space."""

    @property
    def deleted_bytes_max(self) -> int:
        """The size of the deleted rows that may wait for a checkpoint and a compaction."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def get_all(self, keys: list[bytes]) -> list[bytes | None]:
        """Return what `get` returns for each of `keys`, and cache it. May be called in another thread."""

    def may_read_disk(self) -> bool:
        """Count a client's get, and return whether it may have to wait for the disk, as judged by recent ones."""

    def get_cached(self, key: bytes) -> tuple[bool, bytes | None]:
        """Return whether `key` may exist, and its value if that is cached and not empty. Never reads the disk."""

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, fill_cache: bool = True
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and values that [start, end) has at the time of this call.

        A long scan should set `fill_cache` to False, so that it doesn't evict the data that requests read.
        """

    def write(self, batch: list[Write], cleared: Collection[tuple[bytes, bytes]] = ()) -> bool:
        """Atomically write `batch` and delete the ranges `cleared`, without waiting.

        If the database is overloaded, full or damaged, writes nothing and returns False. Raises DiskFailed.
        """

    def note_garbage(self, first: bytes, last: bytes, size_bytes: int) -> None:
        """Note that this many bytes, from the key `first` to the key `last`, are deleted before the next `reclaim`."""

    def reclaim(self) -> None:
        """Begin to free the space of deleted rows in the background, if that is worthwhile."""

    def limit_cache(self, spare_bytes: int) -> None:
        """Let the cache grow by at most `spare_bytes`, or shrink it if that is negative."""

    def drop_overwritten(self) -> None:
        """Let `reclaim` free the space of overwritten rows too, even if that takes rewriting all files."""

    def expedite_compactions(self) -> bool:
        """Start the compactions that were already overdue at opening, and return whether any is unfinished."""

    @property
    def is_behind(self) -> bool:
        """Whether large deletions should pause until `reclaim` has caught up."""

    @property
    def is_crowded(self) -> bool:
        """Whether compactions lag behind the flushes. If that goes on, a flush waits for a whole compaction."""

    def flush(self) -> None:
        """Make all earlier writes durable. May be called in another thread. Raises StorageError."""

    def reset(self) -> None:
        """Replace a damaged database by an empty one. Open scans raise CorruptRecord from then on."""

    def close(self) -> None:
        """Release the database's files."""
