"""A stand-in for a signal handler, which raises an exception at a chosen line of the code under test."""

import gc
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from aegis_replication._base.determinism import THREAD


class Interrupter:
    """Raises `error` once, at the line with the number `target` among those that run within `call`."""

    def __init__(self, error: BaseException | None = None, target: int = -1) -> None:
        self.error = error
        self.target = target
        self.lines = 0
        self.where = ""  # the file and line of the exception, once it has been raised

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return `function(*arguments)`, and count its lines."""
        outer, was_collecting, was_replicated = sys.gettrace(), gc.isenabled(), THREAD.is_replicated
        gc.disable()  # Python would swallow an exception in one of the collector's callbacks
        if not self.where:
            sys.settrace(self._trace)
        try:
            return function(*arguments)
        finally:
            sys.settrace(outer)
            THREAD.is_replicated = was_replicated  # unlike a signal, a trace can interrupt the line that resets it
            if was_collecting:
                gc.enable()

    def _trace(self, frame: FrameType, event: str, argument: object) -> Any:
        if event == "line":
            self.lines += 1
            if self.lines == self.target:
                self.where = f"{frame.f_code.co_filename}:{frame.f_lineno}"
                raise self.error
        return self._trace
