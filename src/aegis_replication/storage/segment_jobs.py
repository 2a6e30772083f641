"""Creating and freeing log segments in a thread, so that a slow disk doesn't block the event loop.

Each of these operations flushes a file or the directory, and any flush may take longer than an election timeout.
"""

from collections.abc import Callable
from functools import partial
from threading import Thread
from typing import Protocol


class Joinable(Protocol):
    """A real or simulated thread that has been started."""

    def is_alive(self) -> bool:
        """Return whether the thread still runs."""

    def join(self) -> None:
        """Block until the thread has ended."""


def _start_thread(job: Callable[[], None]) -> Joinable:
    """Run `job` in a new thread. Raises RuntimeError if the process may start no more threads."""
    thread = Thread(target=job, name="aegis-segments", daemon=True)
    thread.start()
    return thread


class SegmentJobs:
    """Runs operations on the segment files, one at a time. Call `is_running` or `wait` before changing those files."""

    def __init__(self) -> None:
        # A function that starts a background flush of the log. If None, jobs and flushes run in the calling thread.
        self.start_flush: Callable[[], None] | None = None
        self.start_thread: Callable[[Callable[[], None]], Joinable] = _start_thread
        self._thread: Joinable | None = None
        self._error: Exception | None = None

    @property
    def is_in_background(self) -> bool:
        """Whether `run` uses a thread."""
        return self.start_flush is not None

    def run(self, job: Callable[[], None]) -> None:
        """Run `job`. If it runs in a thread, `is_running` or `wait` raises its error."""
        assert self._thread is None, "a job is running already"
        if not self.is_in_background:
            job()
            return
        try:
            self._thread = self.start_thread(partial(self._run_and_capture_error, job))
        except RuntimeError:  # the process may start no more threads
            job()

    def _run_and_capture_error(self, job: Callable[[], None]) -> None:
        """Run `job`, and keep its error for `wait`."""
        try:
            job()
        except Exception as error:
            self._error = error

    def is_running(self) -> bool:
        """Return whether a job is running. If a job has failed, raise its error once."""
        if self._thread is not None and self._thread.is_alive():
            return True
        self.wait()
        return False

    def wait(self) -> None:
        """Block until no job is running. If a job has failed, raise its error once."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        error, self._error = self._error, None
        if error is not None:
            raise error
