"""Writes for which a full disk has no room. They wait, in their order, until there is some."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from aegis_replication.errors import DiskFull
from aegis_replication.log import LogWrite
from aegis_replication.storage.base import Storage


class Backlog:
    """Stands between a host and its storage. Real and simulated nodes use the same.

    The host passes a function `write(writes)`, which writes to the storage. It returns whether nothing is left to do
    for these writes, such as a flush, and raises DiskFull if there is no room.
    """

    __slots__ = ("_storage", "_told_bytes", "_waiting", "_write")

    def __init__(self, storage: Storage, write: Callable[[Sequence[LogWrite]], bool]) -> None:
        self._storage, self._write = storage, write
        # Writes that wait, oldest first. The storage has gathered the first already, and expects it again.
        self._waiting: deque[Sequence[LogWrite]] = deque()
        # The room at the last call of `space_change`; None: the disk wasn't full.
        self._told_bytes: int | None = None

    def __bool__(self) -> bool:
        """Does any write wait?"""
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        """Was the disk full at the last call of `space_change`?"""
        return self._told_bytes is not None

    def write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the storage, and return what the host's `write` returns.

        False if the writes have to wait, for room or behind others that do.
        """
        if not self._waiting:
            try:
                return self._write(writes)
            except DiskFull:
                pass
        self._waiting.append(writes)
        return False

    def retry(self) -> Iterator[tuple[Sequence[LogWrite], bool]]:
        """Write what finds room now, in order. Yields the writes, and what the host's `write` has returned for them."""
        while self._waiting:
            try:
                is_done = self._write(self._waiting[0])
            except DiskFull:
                return
            yield self._waiting.popleft(), is_done

    def mark(self, *, durable: bool = True) -> bool:
        """Write a mark as `Storage.mark` does. False, with nothing written, if writes wait or there is no room."""
        if self._waiting:
            return False
        try:
            self._storage.mark(durable=durable)
        except DiskFull:
            return False
        return True

    def space_change(self) -> tuple[int | None, str] | None:
        """Return the room for entries if it has changed since the last call; None otherwise.

        The room is in bytes, and None if the disk isn't full. With it comes the reason for which the disk counts as
        full, or "".
        """
        room_bytes = self._storage.room_bytes
        if room_bytes == self._told_bytes:
            return None
        self._told_bytes = room_bytes
        return room_bytes, self._storage.stats().full
