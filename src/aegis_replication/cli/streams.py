"""Read and write files and pipes without blocking the event loop, on which a client's timeouts run.

A pipe may block forever, and the command must still be able to exit. So the work is done by daemon threads, on
unbuffered streams: a buffered stream can't be closed while another thread waits in it.
"""

import asyncio
import os
import select
import stat
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from aegis_replication.errors import InvalidArgument, StorageError

BATCH_ITEMS_MAX: Final = 1000
BATCHES_MAX: Final = 2
CHUNK_BYTES: Final = 1024 * 1024


def open_input(file: Path) -> AbstractContextManager[BinaryIO]:
    """Open `file` for reading; "-" is standard input, which stays open after the block."""
    if str(file) != "-":
        return file.open("rb")
    if sys.stdin is None:
        raise InvalidArgument("standard input is closed: pipe the data in, or name a file")
    return nullcontext(sys.stdin.buffer)


def piped_backup(file: Path) -> Iterator[bytes] | None:
    """Return the chunks of `file` if it is a pipe or "-", else None. Raises InvalidArgument for a terminal as "-"."""
    if str(file) != "-":
        return _chunks_of(file) if file.is_fifo() else None
    if sys.stdin is None or sys.stdin.isatty():
        raise InvalidArgument("standard input is a terminal or closed: pipe the backup in, or name a file")
    return iter(lambda: read_some(sys.stdin.buffer, CHUNK_BYTES), b"")


def _chunks_of(pipe: Path) -> Iterator[bytes]:
    """Yield the contents of a named pipe, or of a shell's process substitution. Raises StorageError."""
    try:
        with pipe.open("rb") as source:
            yield from iter(lambda: read_some(source, CHUNK_BYTES), b"")
    except OSError as error:
        raise StorageError(f"{pipe} can't be read: {error.strerror}: give a pipe or file that you may read") from None


def read_some(source: BinaryIO, size: int) -> bytes:
    """Wait for input, also on a non-blocking pipe, and return up to `size` bytes; b"" at the end of the file."""
    while (data := _unbuffered(source).read(size)) is None:
        select.select([source], [], [])
    return bytes(data)


def read_up_to(source: BinaryIO, size: int) -> bytes:
    """Return the first `size` bytes of `source`, or all of it if it is shorter."""
    data = bytearray()
    while len(data) < size and (chunk := read_some(source, min(size - len(data), CHUNK_BYTES))):
        data += chunk
    return bytes(data)


async def write_all(sink: BinaryIO, data: bytes) -> None:
    """Write `data` to `sink` in a thread. If the call is cancelled, the thread is abandoned."""
    done: Future[None] = Future()
    done.set_running_or_notify_cancel()

    def write() -> None:
        rest = memoryview(data)
        try:
            while rest:
                if (count := _unbuffered(sink).write(rest)) is None:
                    select.select([], [sink], [])
                else:
                    rest = rest[count:]
        except Exception as error:
            done.set_exception(error)
        else:
            done.set_result(None)

    threading.Thread(target=write, name="aegis-output", daemon=True).start()
    await asyncio.wrap_future(done)


class ReadAhead[Item]:
    """Parses a file in a thread, at most BATCHES_MAX batches ahead of the tasks that take the items.

    `parse` gets an object with a `read1` method, and yields the items. The constructor parses the first item, so it
    raises the error of a file in the wrong format.
    """

    def __init__(self, source: BinaryIO, parse: Callable[[Any], Iterator[Item]]) -> None:
        self._source, self._may_block = source, not _is_regular_file(source)
        self._loop: asyncio.AbstractEventLoop
        self._batches: deque[deque[Item]] = deque()  # used by the loop only
        self._batch: deque[Item] = deque()  # used by the thread only
        self._batch_bytes = 0  # read since the last batch was sent
        self._free_batch_slots = threading.Semaphore(BATCHES_MAX)
        self._state_changed = asyncio.Event()
        self._has_ended = False
        self._error: Exception | None = None
        self._items = parse(self)
        first = next(self._items, None)
        self._batch.extend(() if first is None else (first,))

    def start(self) -> None:
        """Start the thread that feeds the running loop."""
        self._loop = asyncio.get_running_loop()
        threading.Thread(target=self._parse_all, name="aegis-input", daemon=True).start()

    async def take(self) -> Item | None:
        """Return the next item, or None at the end. A parser's error is raised after the items that precede it."""
        while not self._batches:
            if self._error is not None:
                raise self._error
            if self._has_ended:
                return None
            self._state_changed.clear()
            await self._state_changed.wait()
        item = self._batches[0].popleft()
        if not self._batches[0]:
            self._batches.popleft()
            self._free_batch_slots.release()
        return item

    def stop(self) -> None:
        """Discard the remaining items, and wake the tasks that wait for one."""
        self._batches.clear()
        self._on_end(None)
        self._free_batch_slots.release()

    def read1(self, size: int) -> bytes:
        """Return the parser's next bytes. Parsed items go to the loop first if they are large or the read may block."""
        if self._may_block or self._batch_bytes >= CHUNK_BYTES:
            self.send_batch()
        self._batch_bytes += len(data := read_some(self._source, size))
        return data

    def _parse_all(self) -> None:
        """Send all items to the loop, followed by the end or the error."""
        failure = None
        try:
            for item in self._items:
                if self._has_ended:
                    return
                self._batch.append(item)
                if len(self._batch) >= BATCH_ITEMS_MAX:
                    self.send_batch()
        except Exception as error:
            failure = error
        with suppress(RuntimeError):  # the loop is closed
            self.send_batch()
            self._loop.call_soon_threadsafe(self._on_end, failure)

    def send_batch(self) -> None:
        """Wait until the loop may hold another batch, and send the current one."""
        if self._batch and not self._has_ended:
            self._free_batch_slots.acquire()
            self._loop.call_soon_threadsafe(self._on_batch, self._batch)
            self._batch, self._batch_bytes = deque(), 0

    def _on_batch(self, batch: deque[Item]) -> None:
        """Offer a batch to the tasks, unless `stop` was called."""
        if not self._has_ended:
            self._batches.append(batch)
            self._state_changed.set()

    def _on_end(self, error: Exception | None) -> None:
        """Record that no more batches follow."""
        self._has_ended, self._error = True, error
        self._state_changed.set()


def _is_regular_file(stream: BinaryIO) -> bool:
    """Return whether `stream` reads a regular file. `seekable` is also true of a pipe on Windows."""
    with suppress(OSError):  # a stream in memory has no descriptor
        return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    return False


def _unbuffered(stream: BinaryIO) -> Any:
    """Return the raw stream below `stream`, or `stream` itself if it has none."""
    return getattr(stream, "raw", stream)
