"""The interface of the embedded engine, which RocksDB and the simulator implement."""

from collections.abc import Iterable, Iterator
from typing import Protocol, TypeAlias

from aegis_replication.errors import CorruptRecord

Write: TypeAlias = tuple[bytes, bytes | None]
"""A key and its new value. None deletes the key."""


class Engine(Protocol):
    """An ordered map of bytes. A crash may lose the latest batches, but none from before the last flush.

    A read that meets damaged data sets `damage` and raises it.
    """

    path: str
    damage: CorruptRecord | None
    full: str  # why the disk has no space for the engine; "" once a write has succeeded again

    @property
    def size_bytes(self) -> int:
        """The size of the engine's files."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def get_all(self, keys: list[bytes]) -> list[bytes | None]:
        """Return what `get` returns for each of `keys`."""

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, fill_cache: bool = True
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and values that [start, end) has at the time of this call.

        A long scan should set `fill_cache` to False, so that it doesn't evict the data that requests read.
        """

    def write(self, batch: Iterable[Write], cleared: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        """Atomically write `batch` and delete the ranges `cleared`, without waiting.

        If the engine is overloaded, full or damaged, writes nothing and returns False. Raises DiskFailed.
        """

    def flush(self) -> None:
        """Make all earlier writes durable. May be called in another thread. Raises StorageError."""

    def reset(self) -> None:
        """Replace a damaged engine by an empty one. Open scans raise CorruptRecord from then on."""

    def close(self) -> None:
        """Release the engine's files."""
