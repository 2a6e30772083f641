"""The log writes, flushes and idle marks of a simulated node, which follow those of a real node.

A flush takes virtual time. An inline flush blocks the process; a background flush doesn't.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from aegis_replication._core.replica.events import DiskSpaceChanged, Persisted
from aegis_replication.log import LogWrite
from aegis_replication.simulation.checkers.log_size import LogSizeChecker
from aegis_replication.storage.backlog import Backlog

_BLOCKED_MS_MAX: Final = 3000.0
"""The longest time for which one write blocks a process. It includes the maintenance since the write before, which may
take long on a slow disk."""


class LogWork:
    """Writes, flushes, marks and maintains the log of one process of a host.

    `block(duration_ms, then, ...)` blocks the process and calls `then` afterwards. `when_free(life, then, ...)` calls
    `then` as soon as process `life` has time, unless it has ended.
    """

    __slots__ = (
        "_backlog",
        "_block",
        "_flushing",
        "_host",
        "_is_marked",
        "_last_write_ms",
        "_size_checker",
        "_unflushed",
        "_when_free",
    )

    def __init__(self, host: Any, *, block: Callable[..., None], when_free: Callable[..., None]) -> None:
        self._host = host
        self._block, self._when_free = block, when_free
        self._backlog = Backlog(host.storage, self._write_now)
        self._size_checker = LogSizeChecker(host.storage, host.disk)
        self._last_write_ms = host.clock.now_ms
        self._is_marked = False  # whether the last record is a mark. A recovered log may end without one
        self._flushing: list[LogWrite] = []  # the writes of the running background flush
        self._unflushed: list[LogWrite] = []  # what was written since that flush began

    @property
    def writes_in_flight(self) -> int:
        """How many writes wait for a background flush."""
        return len(self._flushing) + len(self._unflushed)

    def write(self, writes: Sequence[LogWrite]) -> None:
        """Write to the log. An inline flush blocks the process until its end; then its turn goes on."""
        host = self._host
        self._last_write_ms, self._is_marked = host.clock.now_ms, False
        for write in writes:
            host.trace.note(host.node, "writes", write)
        if host.settings.aside:
            if self._backlog.write(writes):
                self._queue_flush(writes)
            return
        host.disk.is_awaited = True
        if not self._backlog.write(writes):
            host.disk.end_wait()
            return
        self._block(min(host.disk.spent_ms, _BLOCKED_MS_MAX), self._end_inline_flush, writes)
        host.disk.spent_ms = 0.0

    def _write_now(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the storage, for the backlog."""
        self._host.storage.write(writes, durable=not self._host.settings.aside)
        return True

    def _end_inline_flush(self, writes: Sequence[LogWrite]) -> None:
        """Note that `writes` are durable, and let the turn go on that waited for that."""
        self._host.disk.end_wait()
        self._note_durable(writes)
        self._host.continue_turn(writes)

    def _note_durable(self, writes: Sequence[LogWrite]) -> None:
        """Tell the checkers and the trace that `writes` are durable."""
        host = self._host
        host.flushes += 1
        for write in writes:
            host.watcher.on_durable(host, write)
        host.trace.note(host.node, "has flushed", [write.number for write in writes])

    def _answer_durable(self, writes: Sequence[LogWrite]) -> None:
        """Tell the next turn that `writes` are on disk."""
        self._note_durable(writes)
        for write in writes:
            self._host.queue_answer(Persisted(write.group, write.number))

    # --- background flushes ---

    def _queue_flush(self, writes: Sequence[LogWrite]) -> None:
        """Flush `writes` in the background, as soon as no earlier flush is in progress."""
        self._unflushed.extend(writes)
        if not self._flushing:
            self._flush_in_background()

    def _flush_in_background(self) -> None:
        """Begin to flush all that was written so far, while the process goes on."""
        host = self._host
        self._flushing, self._unflushed = self._unflushed, []
        handles, position = host.storage.begin_flush()
        begun = [host.disk.begin_sync(handle) for handle in handles]
        flush_ms = host.disk.speed.flush_ms(host.disk.random)
        host.clock.after(flush_ms, self._when_free, host.life, self._end_background_flush, begun, position)

    def _end_background_flush(self, begun: list[tuple[int, int]], position: int) -> None:
        """Report the writes of a completed background flush, and start the next flush if more writes wait."""
        host = self._host
        try:
            for sync in begun:
                host.disk.end_sync(sync)
        except OSError as error:
            raise host.storage.fail(str(error)) from error
        host.disk.spent_ms = 0.0
        host.storage.end_flush(position)
        flushed, self._flushing = self._flushing, []
        self._answer_durable(flushed)
        if self._unflushed:
            self._flush_in_background()

    # --- after a turn ---

    def maintain(self) -> None:
        """Take one step of storage maintenance, and retry the writes that wait for free space."""
        host = self._host
        host.storage.maintain()
        self._size_checker.check()
        written = [writes for writes, _ in self._backlog.retry()]
        change = self._backlog.space_change()
        for writes in written:
            (self._queue_flush if host.settings.aside else self._answer_durable)(writes)
        if change is not None:
            host.trace.note(host.node, "has free bytes", change[0])
            host.disk.faults["disk_regained"] += change[0] is None
            host.queue_answer(DiskSpaceChanged(*change))

    def mark_when_quiet(self) -> None:
        """Write a mark record if the log has been quiet for long enough. It shows that the last batch was flushed."""
        host = self._host
        if self._is_marked or self._flushing:
            return
        if host.clock.now_ms - self._last_write_ms >= host.settings.mark_ms:
            self._backlog.mark()
            self._is_marked = True
