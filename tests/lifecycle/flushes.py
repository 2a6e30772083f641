"""The flushes of all processes: inline ones, and those of a node's flush helper.

Only the flushes of the log can be slow, and not those in threads, whose work is done at once on the event loop.
"""

import asyncio
import os
import time
from collections.abc import Callable, Sequence
from itertools import count
from typing import Any, Self

from aegis_replication.storage.directory import LOG_NAME
from aegis_replication.storage.flush import Flusher
from tests.lifecycle.processes import CURRENT

HELPER_START_SECONDS = 0.05

_threads: list[object] = []  # whose work is running


def replace_flushes(loop: asyncio.AbstractEventLoop) -> None:
    """Patch this process for good."""
    os.fsync = os.fdatasync = _flush_inline
    Flusher.__init__.__kwdefaults__ |= {"spawn": Helper, "clock": time.monotonic}
    loop.add_reader, loop.remove_reader = Helper.watch, Helper.close


def as_thread(work: Callable[..., Any], *arguments: Any) -> Any:
    """Return the result of a thread's `work`, whose flushes must not block its process."""
    _threads.append(work)
    try:
        return work(*arguments)
    finally:
        _threads.pop()


def _flush_inline(file: Any) -> None:
    descriptor = file if isinstance(file, int) else file.fileno()
    if not (process := CURRENT.get()):
        return
    process.tell("flush")
    for disk in () if process.is_dead else process.disks:
        disk.on_flushed(os.fstat(descriptor).st_ino)
        if _threads or not disk.flush_seconds:
            continue
        if f"/{disk.path}/{LOG_NAME}" in os.readlink(f"/proc/self/fd/{descriptor}"):
            process.block(disk.flush_seconds)
            for storage in process.storages:
                storage.flushes.can_change = True


class Helper:
    """Stands in for `HelperProcess`. A flush covers only what was written before it began."""

    def __init__(self) -> None:
        self.has_answered = False
        self._process, self._loop, self._numbers = CURRENT.get(), asyncio.get_running_loop(), count(1)
        self._answers: list[tuple[int, int]] = []
        self._on_readable: Callable[[], None] = lambda: None

    def fileno(self) -> Self:
        """Return what the node passes to `add_reader`, which `watch` replaces."""
        return self

    def watch(self, on_readable: Callable[[], None]) -> None:
        self._on_readable = on_readable
        self._loop.call_later(HELPER_START_SECONDS, lambda: self._on_readable())

    def request_flush(self, descriptors: Sequence[int]) -> int:
        [disk], number = self._process.disks, next(self._numbers)
        endings = [disk.begin_flush(os.fstat(each).st_ino) for each in descriptors]
        self._loop.call_later(max(disk.flush_seconds, 0.0005), self._end_flush, number, endings)
        return number

    def _end_flush(self, number: int, endings: list[Callable[[], None]]) -> None:
        self._process.tell("flush")
        if not self._process.is_dead:
            for end in endings:
                end()
            self._answers.append((number, 0))
            self._on_readable()

    def read_finished_flushes(self) -> list[tuple[int, int]]:
        answers, self._answers, self.has_answered = self._answers, [], True
        return answers

    def close(self) -> None:
        self._on_readable = lambda: None
