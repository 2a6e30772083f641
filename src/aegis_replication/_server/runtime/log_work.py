"""Writing and flushing a node's log without blocking the event loop.

While the disk is quick, a write is flushed inline, within `LogWork.write`. Otherwise it is flushed in the background,
by a helper process, and its end is reported later. Within a heartbeat interval, a mark record and the flush note show
that a batch was flushed.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from math import inf

from aegis_replication._base.clock import now_seconds
from aegis_replication._base.interruptions import pass_failure
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication.errors import DiskFailed
from aegis_replication.log import LogWrite
from aegis_replication.storage.backlog import Backlog
from aegis_replication.storage.base import Storage
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.flush import Flusher

log = logging.getLogger("aegis.node")

_MAINTENANCE_PAUSE_SECONDS = 0.001  # between two steps of maintenance, each of which may take as long as a flush
_MAINTENANCE_DELAY_SECONDS = 0.01  # from a write to the next step of maintenance, which then serves many writes
_MAINTENANCE_DELAY_SECONDS_MAX = 0.08  # the delay doubles up to this while the steps find nothing to do
_DISK_FULL_RETRY_SECONDS = 0.5  # until a full disk is checked again
_SLOW_WRITE_SECONDS = 1.0  # after such a write, the next one would wait too long behind the flush of a mark


class LogWork:
    """Writes, flushes, marks and maintains the log of a running node.

    * `on_flushed(writes)` is called for writes that were still to be flushed when `write` returned, in their order.
      It may call `write`.
    * `on_failed(error)` is called once if the disk fails. Nothing is written after that.
    * `on_capacity(event)` is called when the disk becomes full, and when it has space again. Writes that found no space
      wait here and are written then.
    """

    def __init__(
        self,
        storage: Storage,
        loop: asyncio.AbstractEventLoop,
        flusher: Flusher,
        *,
        quiet_ms: float,
        on_flushed: Callable[[Sequence[LogWrite]], None],
        on_failed: Callable[[BaseException], None],
        on_capacity: Callable[[DiskSpaceChanged], None],
        clock: Callable[[], float] = now_seconds,
    ) -> None:
        self._storage, self._loop, self._flusher, self._now = storage, loop, flusher, clock
        self._mark_delay_seconds = quiet_ms / 1000.0
        self._on_flushed, self._on_failed, self._on_free_space_changed = on_flushed, on_failed, on_capacity
        self._backlog = Backlog(storage, self._write)
        self._last_write_at = self._now()
        # Whether the last record is a mark. A recovered log may end without one.
        self._is_mark_written = False
        # When the oldest write that no flush note covers needs one, even if the log isn't quiet.
        self._note_due_at = inf
        self._is_maintenance_scheduled = False
        self._gather_seconds = _MAINTENANCE_DELAY_SECONDS
        self._is_open = True
        # The writes in the running background flush, or None if there is none. Empty if it covers only maintenance.
        self._writes_being_flushed: Sequence[LogWrite] | None = None
        # What was written since that flush began. The next one covers it.
        self._unflushed_writes: list[LogWrite] = []
        if isinstance(storage, DirectoryStorage):
            self._note_due_at = self._last_write_at + self._mark_delay_seconds
            storage.start_flush = self._flush_for_maintenance

    def write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the log. Returns whether all is flushed; if not, `on_flushed` says so later. Raises DiskFailed."""
        self._is_mark_written = False
        if not self._is_maintenance_scheduled:
            self._schedule_after_write()
        try:
            return self._backlog.write(writes)
        finally:
            if self._storage.room_bytes != self._backlog.reported_free_bytes:
                self._report_free_space()

    def _write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the storage on behalf of the backlog. Return whether everything is flushed."""
        self._last_write_at = self._now()  # not the time of `write`: the writes may have waited for space since
        if self._note_due_at == inf and isinstance(self._storage, DirectoryStorage) and not self._backlog:
            self._note_due_at = self._last_write_at + self._mark_delay_seconds
        if self._flusher.is_inline and self._writes_being_flushed is None:
            self._storage.write(writes, durable=True)
            self._flusher.count_inline_flush((self._now() - self._last_write_at) * 1000.0)
            return True
        self._storage.write(writes, durable=False)
        self._unflushed_writes.extend(writes)
        is_note_near = self._note_due_at - self._last_write_at < self._mark_delay_seconds / 2
        if is_note_near and self._writes_being_flushed is None:  # a flush of its own would delay the next write
            self._add_note_to_next_flush()
        self._flush_in_background()
        return False

    def _report_free_space(self) -> None:
        """If the free space on a full disk has changed, log it and call `on_capacity`."""
        was_full = self._backlog.is_full
        change = self._backlog.poll_space_change()
        if change is None:
            return
        free_bytes, why_full = change
        if why_full and not was_full:
            log.warning(
                "node=%s: %s; writes are refused until then. A leader still serves reads; a follower falls behind and "
                "serves only stale reads",
                self._storage.identity.node,
                why_full,
            )
        elif not why_full:
            log.info("node=%s: the disk has free space again: writes resume", self._storage.identity.node)
        self._on_free_space_changed(DiskSpaceChanged(free_bytes, why_full))

    def _flush_in_background(self) -> None:
        """Start a background flush of everything written so far, unless one is running."""
        if self._writes_being_flushed is None:
            self._writes_being_flushed, self._unflushed_writes = self._unflushed_writes, []
            self._flusher.start(self._on_flush_ended)

    def _flush_for_maintenance(self) -> None:
        """Start the flush that a step of maintenance waits for. Such a step isn't idle: the next follows that flush."""
        self._gather_seconds = _MAINTENANCE_DELAY_SECONDS
        self._flush_in_background()

    def _on_flush_ended(self, error: DiskFailed | None) -> None:
        """Start the next background flush if one is needed, then report the writes that are now durable."""
        if not self._is_open:
            return
        if error is not None:
            self._on_failed(error)
            return
        flushed, self._writes_being_flushed = self._writes_being_flushed, None
        try:
            self._note_between_flushes(is_turn_next=bool(flushed))
        except DiskFailed as failure:
            self._on_failed(failure)
            return
        if self._unflushed_writes:
            self._flush_in_background()
        if not self._is_maintenance_scheduled:
            self._schedule_after_write()  # segments may have waited for this flush
        if flushed:
            self._on_flushed(flushed)

    # --- marks and flush notes ---

    def _note_between_flushes(self, *, is_turn_next: bool) -> None:
        """Write the flush note if it is due. Under load, the timer never finds a pause between background flushes."""
        is_due = self._now() >= self._note_due_at
        if self._unflushed_writes:
            if is_due:  # a mark would claim that these writes are flushed, too
                self._add_note_to_next_flush()
        elif is_due and is_turn_next and self._now() - self._last_write_at > _SLOW_WRITE_SECONDS:
            self._add_note_to_next_flush()  # the turn often leads to a write, and otherwise sets the timer
        elif is_due or (self._note_due_at < inf and not is_turn_next):  # only a turn sets the timer
            self._write_mark()

    def _add_note_to_next_flush(self) -> None:
        """Write the flush note without flushing it. The unflushed writes need another one. Raises DiskFailed."""
        self._write_flush_note(durable=False)
        self._note_due_at = self._now() + self._mark_delay_seconds

    def _write_flush_note(self, *, durable: bool) -> None:
        """Write the flush note, if the storage has one. Raises DiskFailed."""
        if isinstance(self._storage, DirectoryStorage):
            self._storage.write_flush_note(durable=durable)

    @property
    def mark_due_at(self) -> float:
        """When `mark_when_quiet` will have a mark to write, in seconds on the node's clock; infinity if it has none.

        While a background flush is running, no mark is due, however long that takes. A timer would fire again and again
        for nothing.
        """
        if self._is_mark_written or self._writes_being_flushed is not None:
            return inf
        if self._note_due_at < inf or self._backlog.queued_writes:
            return self._note_due_at
        return self._last_write_at + self._mark_delay_seconds

    @property
    def flush_elapsed_seconds(self) -> float:
        """The elapsed time of the running background flush, or 0 if there is none."""
        return self._flusher.waiting_seconds

    def mark_when_quiet(self) -> None:
        """Write a mark record if the log has been quiet for long enough, or a flush note is due. Raises DiskFailed.

        It shows a later process that the last batch was flushed.
        """
        if self._writes_being_flushed is None and self._now() >= self.mark_due_at:
            self._write_mark()

    def _write_mark(self) -> None:
        """Write and flush a mark and the flush note. Raises DiskFailed."""
        self._is_mark_written, self._note_due_at = True, inf
        if not self._backlog.write_mark(durable=self._flusher.is_inline):  # no space: a mark follows the next write
            self._write_flush_note(durable=self._flusher.is_inline)
            self.schedule_maintenance()
            self._report_free_space()
        if not self._flusher.is_inline:
            self._flush_in_background()  # a slow disk must not block the event loop for a mark either

    def schedule_maintenance(self, delay_seconds: float = 0.0) -> None:
        """Schedule a step of maintenance after `delay_seconds`, unless one is scheduled already."""
        if not self._is_maintenance_scheduled:
            self._is_maintenance_scheduled = True
            if delay_seconds:
                self._loop.call_later(delay_seconds, self._maintain)
            else:
                self._loop.call_soon(self._maintain)

    def is_recycling_overdue(self) -> bool:
        """Whether the log has too many segments, and its maintenance is still making progress."""
        is_busy = self._is_maintenance_scheduled or self._writes_being_flushed is not None
        return is_busy and isinstance(self._storage, DirectoryStorage) and self._storage.has_surplus_segments()

    def _schedule_after_write(self) -> None:
        """Schedule maintenance after a write or a flush. With background flushes, only idle maintenance is delayed."""
        is_delayed = self._gather_seconds == _MAINTENANCE_DELAY_SECONDS_MAX or self._flusher.is_inline
        self.schedule_maintenance(self._gather_seconds if is_delayed else 0.0)

    def _maintain(self) -> None:
        """Take one step of the storage's maintenance, and write what waits for space. Schedules the next step."""
        self._is_maintenance_scheduled = False
        if not self._is_open:
            return
        try:
            pause = _MAINTENANCE_PAUSE_SECONDS if self._storage.maintain() else 0.0
            queued = len(self._backlog.queued_writes)
            flushed = [write for writes, is_durable in self._backlog.retry() if is_durable for write in writes]
            if len(self._backlog.queued_writes) < queued:
                self._is_mark_written = False
                self._note_due_at = min(self._note_due_at, self._last_write_at + self._mark_delay_seconds)
            self._report_free_space()
        except BaseException as error:
            pass_failure(error, self._on_failed)
            return
        self._gather_seconds = (
            _MAINTENANCE_DELAY_SECONDS if pause else min(2 * self._gather_seconds, _MAINTENANCE_DELAY_SECONDS_MAX)
        )
        if not pause and (self._backlog or self._backlog.is_full):
            pause = _DISK_FULL_RETRY_SECONDS
        if pause:
            self.schedule_maintenance(pause)
        if flushed:
            self._on_flushed(flushed)

    def close(self) -> None:
        """End the flush helper. The end of a flush that is in progress isn't reported."""
        self._is_open = False
        self._flusher.close()
