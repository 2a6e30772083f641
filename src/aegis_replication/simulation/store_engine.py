"""The simulated engine of a disk store, which loses everything after its last flush when its process ends."""

from collections.abc import Iterable, Iterator

from aegis_replication.errors import CorruptRecord, DiskFailed
from aegis_replication.storage._disk_store.row_database import Write
from aegis_replication.storage._disk_store.working_space import DELETED_BYTES_MAX


class SimulatedEngine:
    """A RowDatabase in a dict. It belongs to a disk, and each process calls `reopen` first."""

    path = "store"
    full = ""
    size_bytes = live_bytes = compaction_bytes = 0
    deleted_bytes_max = DELETED_BYTES_MAX
    is_behind = is_crowded = False

    def __init__(self) -> None:
        self._flushed_items: dict[bytes, bytes] = {}
        self._items: dict[bytes, bytes] = {}
        self.damage: CorruptRecord | None = None
        # Faults: all writes are refused; a background flush follows so many more batches; a key can't be read.
        self.is_overloaded = False
        self.flush_after = 0
        self.uncached: set[bytes] = set()  # keys that must be read from the disk
        self.rotten_key: bytes | None = None
        self.needs_repair = False  # set with `rotten_key`, until all replicas have their states again
        self.is_retiring = False  # whether the next process converts to the memory store

    def reopen(self) -> bool:
        """Return to the last flush, and return whether that lost anything."""
        has_lost = self._items != self._flushed_items
        self._items, self.damage = dict(self._flushed_items), None
        return has_lost

    def copy(self) -> SimulatedEngine:
        """Return an engine with the same durable contents."""
        twin = SimulatedEngine()
        twin._flushed_items = dict(self._flushed_items)
        return twin

    def flushed_keys(self) -> list[bytes]:
        """Return the durable keys in order."""
        return sorted(self._flushed_items)

    def get(self, key: bytes) -> bytes | None:
        self.uncached.discard(self.verify(key))
        return self._items.get(key)

    def may_read_disk(self) -> bool:
        return True

    def get_cached(self, key: bytes) -> tuple[bool, bytes | None]:
        is_cached = key not in self.uncached and key != self.rotten_key
        return (key in self._items, self._items.get(key) or None) if is_cached else (True, None)

    def get_all(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, fill_cache: bool = True
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = sorted([row for row in self._items.items() if start <= row[0] < end], reverse=reverse)
        return ((self.verify(key), value) for key, value in rows)

    def verify(self, key: bytes) -> bytes:
        """Return `key`. Raises CorruptRecord if it is the rotten one."""
        if key == self.rotten_key:
            self.damage = self.damage or CorruptRecord(self.path, 0, "a right checksum", "a wrong one")
            raise self.damage
        return key

    def write(self, batch: Iterable[Write], cleared: Iterable[tuple[bytes, bytes]] = ()) -> bool:
        if self.is_overloaded or self.damage is not None:
            return False
        for key, value in batch:
            if value is None:
                self._items.pop(key, None)
            else:
                self._items[key] = value
        for start, end in cleared:
            self._items = {key: value for key, value in self._items.items() if not start <= key < end}
        self.flush_after -= 1
        if not self.flush_after:
            self._flushed_items = dict(self._items)
        return True

    def note_garbage(self, first: bytes, last: bytes, size_bytes: int) -> None:
        pass

    def reclaim(self) -> None:
        pass

    def limit_cache(self, spare_bytes: int) -> None:
        """Do nothing, because this engine has no cache."""

    def drop_overwritten(self) -> None:
        pass

    def expedite_compactions(self) -> bool:
        return False

    def flush(self) -> None:
        if self.damage is not None:
            raise DiskFailed(self.damage.what)
        self._flushed_items = dict(self._items)

    def reset(self) -> None:
        self._flushed_items, self._items, self.damage, self.rotten_key = {}, {}, None, None

    def close(self) -> None:
        pass
