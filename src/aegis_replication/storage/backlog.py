"""The queue of writes that wait for space on a full disk."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence

from aegis_replication.errors import DiskFull
from aegis_replication.log import LogWrite
from aegis_replication.storage.base import Storage


class Backlog:
    """The write queue between a host and its storage.

    The host passes a function `write(writes)`, which writes to the storage. It returns whether nothing is left to do
    for these writes, such as a flush, and raises DiskFull if there is no space.
    """

    def __init__(self, storage: Storage, write: Callable[[Sequence[LogWrite]], bool]) -> None:
        self._storage, self._write = storage, write
        # Writes that wait, oldest first. The storage has gathered the first already, and expects it again.
        self.queued_writes: deque[Sequence[LogWrite]] = deque()
        # The space at the last call of `poll_space_change`; None: the disk wasn't full.
        self.reported_free_bytes: int | None = None

    def __bool__(self) -> bool:
        """Return whether any write is queued."""
        return bool(self.queued_writes)

    @property
    def is_full(self) -> bool:
        """Whether the disk was full at the last call of `poll_space_change`."""
        return self.reported_free_bytes is not None

    def write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the storage, and return what the host's `write` returns.

        False if the writes have to wait, for space or behind others that do.
        """
        if not self.queued_writes:
            try:
                return self._write(writes)
            except DiskFull:
                pass
        self.queued_writes.append(writes)
        return False

    def retry(self) -> Iterator[tuple[Sequence[LogWrite], bool]]:
        """Retry the queued writes in order, while they fit. Yield each with the result of the host's `write`."""
        while self.queued_writes:
            try:
                is_done = self._write(self.queued_writes[0])
            except DiskFull:
                return
            yield self.queued_writes.popleft(), is_done

    def write_mark(self, *, durable: bool = True) -> bool:
        """Write a mark as `Storage.mark` does. False, with nothing written, if writes wait or there is no space."""
        if self.queued_writes:
            return False
        try:
            self._storage.mark(durable=durable)
        except DiskFull:
            return False
        return True

    def poll_space_change(self) -> tuple[int | None, str] | None:
        """Return the storage's `room_bytes` and why the disk is full, if `room_bytes` has changed; otherwise None.

        A change is relative to the last call. While the disk isn't full, the pair is (None, "").
        """
        free_bytes = self._storage.room_bytes
        if free_bytes == self.reported_free_bytes:
            return None
        self.reported_free_bytes = free_bytes
        return free_bytes, self._storage.stats().full
