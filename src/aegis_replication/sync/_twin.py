"""The base of the blocking watches, leases and locks."""

import os
from collections.abc import Coroutine
from typing import Any, Generic, Self, TypeVar

from aegis_replication._base.loop_thread import LoopThread

Inner = TypeVar("Inner")


class Twin(Generic[Inner]):
    """The blocking form of an async object."""

    def __init__(self, inner: Inner, thread: LoopThread) -> None:
        self._inner, self._thread, self._process = inner, thread, os.getpid()

    @classmethod
    def around(cls, inner: Inner, thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        return cls(inner, thread)

    def _close(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which closes the async object, unless that object belongs to the parent of this process."""
        if self._process == os.getpid():
            self._thread.call_close(work)
        else:
            work.close()
