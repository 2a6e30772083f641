"""Measures an engine's files for the event loop."""

import threading
import time
from contextlib import suppress
from itertools import islice
from typing import Final

from aegis_replication._server.engines.directories import EngineDirectories
from aegis_replication.storage.packing import paths_below

_INLINE_FILES_MAX: Final = 64
_PAUSE_FACTOR: Final = 10  # the pause after a measurement in a thread, relative to its CPU time
# An idle engine's files are measured this seldom only while the node has over 1 GiB of room.
_IDLE_SECONDS: Final = 30.0  # between measurements of an idle engine, which may still compact its files


class DiskUsage:
    """The space that an engine's state and its copies took at the last measurement."""

    def __init__(self, directories: EngineDirectories) -> None:
        self._directories = directories
        self.live_bytes = self.copied_bytes = 0
        self._has_many_files = False
        self._thread: threading.Thread | None = None
        self._due = self._idle_due = 0.0
        self._applied = -1

    def refresh_unless_idle(self, applied: int) -> None:
        """Call `refresh`, but seldom while the entry `applied` stays the last one, and there is no copy."""
        is_idle = applied == self._applied and not (self.copied_bytes or self._has_many_files)
        if not is_idle or time.monotonic() >= self._idle_due:
            self._applied, self._idle_due = applied, time.monotonic() + _IDLE_SECONDS
            self.refresh()

    def refresh(self) -> None:
        """Measure a few files at once, and many in a thread."""
        if (self._thread is not None and self._thread.is_alive()) or time.monotonic() < self._due:
            return
        if not self._has_many_files:
            self._count_files()
        if self._has_many_files:
            self._thread = threading.Thread(target=self._measure_many, name="aegis-machines", daemon=True)
            with suppress(RuntimeError):  # the interpreter is exiting
                self._thread.start()
        else:
            self._measure()

    def _count_files(self) -> None:
        """Note whether the files are too many for the event loop."""
        with suppress(OSError):
            self._has_many_files = any(islice(paths_below(self._directories.live.parent), _INLINE_FILES_MAX, None))

    def _measure(self) -> None:
        """Update the sizes, unless the files can't be listed."""
        with suppress(OSError):
            self.live_bytes, self.copied_bytes = self._directories.live_bytes(), self._directories.copied_bytes()

    def _measure_many(self) -> None:
        """Update the sizes, and set the time of the next measurement."""
        cpu_seconds = time.thread_time()  # the duration would grow with the load, just when the files grow fastest
        self._measure()
        self._count_files()
        self._due = time.monotonic() + _PAUSE_FACTOR * (time.thread_time() - cpu_seconds)
