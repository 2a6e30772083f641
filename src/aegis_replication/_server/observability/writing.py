"""Line output that a slow reader cannot stall."""

import codecs
import io
import os
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Final, TextIO

from aegis_replication._base.system.resources import wait_writable

QUEUED_LINES_MAX: Final = 10_000
"""How many lines wait for a reader; more are dropped and counted."""

_TIMEOUT_MS: Final = 1000

_escape: Final = codecs.lookup("unicode_escape").encode  # found now: later there may be no file handle to load it with


def printable(text: str) -> str:
    """Return `text` with line breaks, cursor controls and bidirectional controls escaped."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else _escape(each, "surrogatepass")[0].decode("ascii") for each in text)


def print_stderr(line: str, *, keeps_tabs: bool = False) -> None:
    """Write one escaped line to standard error. If the stream is closed, full or unread, drop the line."""
    stream = sys.stderr
    try:
        if stream is not None and _wait_writable(stream):
            parts = line.split("\t") if keeps_tabs else [line]
            print(*map(printable, parts), sep="\t", file=stream, flush=True)
    except OSError, ValueError:
        pass


def _wait_writable(stream: TextIO) -> bool:
    """Return whether the stream becomes writable within a second."""
    try:
        return wait_writable(stream.fileno(), _TIMEOUT_MS)
    except io.UnsupportedOperation, AttributeError:  # a stream in memory
        return True


class LineWriter:
    """Writes lines to a descriptor, in order, from a thread of its own.

    If the reader stalls or the disk is full, lines are dropped. When writing resumes, `note(count)` supplies a line
    that reports how many.
    """

    def __init__(self, descriptor: int, note: Callable[[int], str]) -> None:
        self._descriptor, self._format_dropped_notice = descriptor, note
        self._condition = threading.Condition()  # held for a few instructions only
        self._lines: deque[str] = deque()
        self._dropped_count = 0
        self._is_writing = False
        self._has_partial_line = False  # whether the last write ended within a line
        threading.Thread(target=self._run, name="aegis-lines", daemon=True).start()

    def put(self, line: str) -> None:
        """Queue a line without blocking."""
        with self._condition:
            if len(self._lines) >= QUEUED_LINES_MAX:
                self._dropped_count += 1
                return
            self._lines.append(line)
            self._condition.notify_all()

    def flush(self, seconds: float = _TIMEOUT_MS / 1000) -> None:
        """Wait until all lines are written or the timeout expires."""
        with self._condition:
            self._condition.wait_for(lambda: not (self._lines or self._is_writing), seconds)

    def _run(self) -> None:
        while True:
            with self._condition:
                self._is_writing = False
                self._condition.notify_all()
                self._condition.wait_for(lambda: self._lines)
                lines, self._is_writing = list(self._lines), True
                self._lines.clear()
                dropped, self._dropped_count = self._dropped_count, 0
            dropped += self._write(lines)
            if dropped and self._write([self._format_dropped_notice(dropped)]):
                with self._condition:
                    self._dropped_count += dropped

    def _write(self, lines: list[str]) -> int:
        """Write the lines, and return how many could not be written."""
        data = "".join([f"{line}\n" for line in lines]).encode("utf-8", "backslashreplace")
        if self._has_partial_line:
            data = b"\n" + data
        while data:
            try:
                written = os.write(self._descriptor, data)
            except BlockingIOError:  # another process has made the pipe non-blocking
                wait_writable(self._descriptor, None)
            except OSError:
                return min(data.count(b"\n"), len(lines))
            else:
                self._has_partial_line = data[written - 1 : written] != b"\n"
                data = data[written:]
        return 0
