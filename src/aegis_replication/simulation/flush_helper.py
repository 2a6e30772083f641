"""The simulated helper process that flushes a node's log in the background."""

from collections.abc import Sequence

from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.simulation.event_loop import EventLoop
from aegis_replication.storage.flush import FlushHelperError


class SimulatedHelper:
    """Implements `storage.flush.Helper`. A flush covers the writes before its request, and takes virtual time."""

    def __init__(self, loop: EventLoop, disk: SimulatedDisk) -> None:
        self._loop, self._disk = loop, disk
        self._number = 0  # of the last request
        self._answers: list[tuple[int, int]] = []
        self._is_dead = self.has_answered = False
        loop.call_later(loop.draw_flush_seconds(), self._notify)

    def fileno(self) -> int:
        """Return a number that identifies this helper to the event loop."""
        return id(self)

    def request_flush(self, descriptors: Sequence[int]) -> int:
        """Start a flush of these files, and return the request's number."""
        if self._is_dead:
            raise FlushHelperError("can't be reached")
        self._number += 1
        syncs = [self._disk.begin_sync(descriptor) for descriptor in descriptors]
        self._loop.call_later(self._loop.draw_flush_seconds(), self._end_flush, self._number, syncs)
        return self._number

    def read_finished_flushes(self) -> list[tuple[int, int]]:
        """Return (request number, errno or 0) for each flush that has ended since the last call."""
        if self._is_dead:
            raise FlushHelperError("has exited")
        answers, self._answers, self.has_answered = self._answers, [], True
        return answers

    def close(self) -> None:
        """End the helper. A flush in progress has no effect."""
        self._is_dead = True
        self._loop.call_soon(self._notify)

    def _end_flush(self, number: int, syncs: Sequence[tuple[int, int]]) -> None:
        if self._is_dead:
            return
        try:
            for sync in syncs:
                self._disk.end_sync(sync)
        except OSError as error:
            self._answers.append((number, error.errno or -1))
        else:
            self._answers.append((number, 0))
        self._loop.take_spent_seconds()  # the flush has had its time already
        self._notify()

    def _notify(self) -> None:
        if reader := self._loop.readers.get(self.fileno()):
            reader()
