"""The indexes of a disk store's keys by lease and by expiry.

An entry is an engine key without a value: the position of the field, its number, and the row's key. It is written in
the batch of its row. A layer keeps the entries of rows that have changed since, so readers check each one.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from aegis_replication.storage._disk_store.row_database import RowDatabase, Write
from aegis_replication.storage._disk_store.tables import decode_item, header_key

LEASE_FIELD: Final = 4
EXPIRY_FIELD: Final = 5
"""The positions of the lease and of `expires_ms` in an item of the long form."""

INDEXED_FIELDS: Final = (LEASE_FIELD, EXPIRY_FIELD)
_LONG_ITEM_FIRST_BYTE: Final = 0x96
"""The first byte of an encoded item that has these fields."""

_KEY_OFFSET: Final = 9


def _encode_index_entry(field: int, number: int, key: bytes) -> bytes:
    """Return the entry that says that the item of `key` has `number` in `field`."""
    return bytes([field]) + number.to_bytes(8, "big") + key


def index_entries_of(key: bytes, encoded: bytes) -> list[bytes]:
    """Return the entries of a row."""
    if not encoded or encoded[0] != _LONG_ITEM_FIRST_BYTE:
        return []
    item = decode_item(encoded)
    return [_encode_index_entry(field, item[field], key) for field in INDEXED_FIELDS if item[field]]


def entry_writes(table: int, rows: Iterable[tuple[bytes, bytes]], value: bytes | None) -> list[Write]:
    """Return the writes that add the entries of `rows` if `value` is b"", or delete them if it is None."""
    prefix = header_key(table)
    long_rows = [row for row in rows if row[1] and row[1][0] == _LONG_ITEM_FIRST_BYTE]
    return [(prefix + entry, value) for row in long_rows for entry in index_entries_of(*row)]


def scan_entries(engine: RowDatabase, table: int, start: bytes) -> Iterator[bytes]:
    """Iterate over a table's entries from `start` to the end of its index."""
    prefix = header_key(table)
    return (key[len(prefix) :] for key, _ in engine.scan(prefix + start, prefix + bytes([start[0] + 1])))


class DiskIndex:
    """A KeyIndex that follows the writes of its store. `candidates` yields a superset of the entries, in order."""

    def __init__(
        self, field: int, find: Callable[[bytes], bytes], candidates: Callable[[bytes], Iterator[bytes]]
    ) -> None:
        self._field, self._find_item, self._scan_candidates = field, find, candidates
        self._end = bytes([field + 1])
        self.reset()

    def reset(self) -> None:
        """Forget where the index begins, since the store's contents were replaced."""
        # No entry is lower. Leaders ask for the first entry in every turn, and many deleted ones may precede it.
        self.lowest = _encode_index_entry(self._field, 0, b"")

    def add(self, pair: tuple[int, bytes], /) -> None:
        """Do nothing: the store has added the entry with its row."""

    def remove(self, pair: tuple[int, bytes], /) -> None:
        """Do nothing: the store has removed the entry with its row."""

    def irange(self, minimum: tuple[int, bytes], /) -> Iterator[tuple[int, bytes]]:
        """Iterate over the pairs of a number and a key from `minimum` on."""
        for entry in self._entries(_encode_index_entry(self._field, *minimum)):
            yield int.from_bytes(entry[1:_KEY_OFFSET], "big"), entry[_KEY_OFFSET:]

    def _entries(self, start: bytes) -> Iterator[bytes]:
        """Yield the current entries from `start` on."""
        if self.lowest != self._end and not self._is_current(self.lowest):
            self.lowest = next(filter(self._is_current, self._scan_candidates(self.lowest)), self._end)
        if self.lowest == self._end:
            return
        if start <= self.lowest:
            start = self.lowest + b"\0"
            yield self.lowest
        yield from filter(self._is_current, self._scan_candidates(start))

    def _is_current(self, entry: bytes) -> bool:
        """Return whether an entry matches the present item of its key."""
        key = entry[_KEY_OFFSET:]
        return entry in index_entries_of(key, self._find_item(key))
