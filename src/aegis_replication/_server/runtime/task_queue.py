"""The queue through which the event loop gives tasks to the threads of one lane."""

from collections import deque
from collections.abc import Iterator
from queue import SimpleQueue
from threading import Lock


class TaskQueue[Task]:
    """A queue whose threads sleep until they are woken, and then take tasks until none is left."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._tasks: deque[Task] = deque()
        self.put = self._tasks.append  # wakes no thread
        self._wakeups: SimpleQueue[Lock | None] = SimpleQueue()  # None ends a thread

    def wake_one(self) -> Lock:
        """Wake a thread, and return a lock that it releases when it finds the queue empty."""
        busy = Lock()
        busy.acquire()
        self._wakeups.put(busy)
        return busy

    def wake_all(self) -> None:
        """Wake a thread for each waiting task."""
        for _ in range(min(len(self._tasks), self._threads)):
            if self._wakeups.qsize() < self._threads:
                self.wake_one()

    def __iter__(self) -> Iterator[Task]:
        """In a thread: yield tasks until the queue is closed."""
        while (busy := self._wakeups.get()) is not None:
            try:
                while True:
                    yield self._tasks.popleft()
            except IndexError:
                busy.release()

    def close(self) -> None:
        """Let each thread's iteration end."""
        for _ in range(self._threads):
            self._wakeups.put(None)
