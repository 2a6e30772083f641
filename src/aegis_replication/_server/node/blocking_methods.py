"""Finds the method of a user's class or machine that blocks a node's event loop.

A thread looks at the loop's stack. Timing each call instead would slow all of them, and miss one that never returns.
"""

import logging
import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Final

log = logging.getLogger("aegis.node")

_INTERVAL_SECONDS: Final = 0.04
_HUNG_SAMPLES: Final = 125
_LIBRARIES: Final = sys.stdlib_module_names | {"aegis_replication", "msgspec"}
_ADVICE_BY_CALLER: Final = {
    "aegis_replication._classes.": "Do slow work in the caller and pass its result",
    "aegis_replication.state_machine.": (
        "Do less work in each command, query or piece, or do it in a StorageEngine's handlers, which run in threads"
    ),
}


class BlockingMethods:
    """Watches the calling thread. `progress` returns the node's number of turns, and for how long it may idle."""

    def __init__(self, node: str, progress: Callable[[], tuple[int, float]]) -> None:
        self._node, self._progress, self._watched = node, progress, threading.get_ident()
        self.explanation = ""  # the last method that was found, with advice; its reader resets it
        self._turns, self._waited_seconds = 0, 0.0
        self._samples = 0  # that have found a method since the last turn
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="aegis-blocking-methods", daemon=True)

    def start(self) -> None:
        """Take samples until `stop`."""
        self._thread.start()

    def stop(self) -> None:
        """End the thread, if it was started."""
        if self._thread.is_alive():
            self._stopped.set()
            self._thread.join()

    def sample(self) -> None:
        """Look for a method if the node's next turn is overdue. Warn once if that lasts for seconds."""
        turns, idle_seconds = self._progress()
        if turns != self._turns:
            self._turns, self._waited_seconds, self._samples = turns, 0.0, 0
            return
        self._waited_seconds += _INTERVAL_SECONDS
        if self._waited_seconds > idle_seconds and (found := _explain(sys._current_frames().get(self._watched))):
            self.explanation = found
            self._samples += 1
            if self._samples == _HUNG_SAMPLES:
                seconds = _HUNG_SAMPLES * _INTERVAL_SECONDS
                log.warning("node=%s: the event loop is still blocked after %.0f s. %s", self._node, seconds, found)

    def _run(self) -> None:
        """Take a sample after each interval."""
        while not self._stopped.wait(_INTERVAL_SECONDS):
            self.sample()


def _explain(frame: FrameType | None) -> str:
    """Name the outermost method of a user's class or machine in a stack, with advice; "" if there is none."""
    found = method = ""
    while frame is not None:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.partition(".")[0] not in _LIBRARIES:
            method = f"{code.co_qualname} ({code.co_filename}, line {frame.f_lineno})"
        for caller, advice in _ADVICE_BY_CALLER.items():
            if method and module.startswith(caller):
                found, method = f"It was running {method}. {advice}", ""
        frame = frame.f_back
    return found
