"""Reports the slow work of a node's storage engines, and decides when an engine is stuck."""

import logging
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from typing import Final

import aegis_replication
from aegis_replication._base.clock import system_time
from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.replica.effects import Purpose
from aegis_replication._server.observability.metrics import MetricSample
from aegis_replication._server.runtime.machine_threads import MachineThreads, RunningTask

log = logging.getLogger("aegis.node")

SLOW_SECONDS: Final = 5.0
"""After this time a task is named in the status and the log. It is logged again whenever its time has doubled."""

STUCK_SECONDS: Final = 40.0
"""After this time, a handler, commit or flush is stuck. Any call may take 30 s without a change of leader."""

WHOLE_STATE_STUCK_SECONDS: Final = 600.0
"""After this time, work that grows with the state, such as a checkpoint, is stuck. The next leader would repeat it."""

_PACKAGE_PATH: Final = os.path.dirname(aegis_replication.__file__) + os.sep
_FRAMES_MAX: Final = 4


class SlowTasks:
    """Watches the tasks that `threads` is running."""

    def __init__(self, node: NodeId, threads: MachineThreads) -> None:
        self._node, self._threads = node, threads
        self._logged_seconds: dict[RunningTask, float] = {}  # the age at which each slow task was logged last

    def find(self) -> list[RunningTask]:
        """Return the slow tasks."""
        return [each for each in self._threads.running if system_time() - each.began_at >= SLOW_SECONDS]

    def warnings(self) -> list[str]:
        """Return a text for each slow task."""
        return [f"group {each.task.group}: {describe(each)}" for each in self.find()]

    def log_due(self) -> None:
        """Log the tasks that have become slow, or twice as old as when they were logged last."""
        slow = self.find()
        self._logged_seconds = {each: self._logged_seconds.get(each, 0.0) for each in slow}
        for each in slow:
            if (seconds := system_time() - each.began_at) >= 2 * self._logged_seconds[each]:
                self._logged_seconds[each] = seconds
                log.warning("node=%s group=%d: %s", self._node, each.task.group, describe(each))

    def stuck(self) -> dict[GroupId, str]:
        """Return, for each replica whose writer is stuck, what it is doing."""
        return {each.task.group: describe(each) for each in self._threads.running if _is_stuck(each)}

    def abandon_unwanted(self) -> None:
        """Ask queries, and the stuck handlers of dry runs, to end if nobody needs their results any more."""
        for each in self._threads.running:
            progressed_at = each.thread.progressed_at  # read once, because the thread may begin its next task
            is_due = each.task.purpose is Purpose.QUERY or system_time() - progressed_at >= STUCK_SECONDS
            # Only if the task still runs is `progressed_at` its own, and not that of the thread's next one.
            if is_due and not each.task.is_wanted(each.item, each.taken_ms) and each in self._threads.running:
                each.thread.abandoned_at = progressed_at

    def metrics(self) -> Iterator[MetricSample]:
        """Yield the metrics of each engine."""
        ages = {each.task.group: system_time() - each.began_at for each in reversed(self._threads.running)}
        for group, durations in self._threads.durations().items():
            yield MetricSample("aegis_engine_running_seconds", ages.get(group, 0.0), (str(group),))
            for work, histogram in durations.items():
                yield MetricSample("aegis_engine_duration_seconds", histogram, (str(group), work))


def _is_stuck(running: RunningTask) -> bool:
    """Return whether a task has kept the writer in one call for too long."""
    task = running.task
    # A caller that still waits would take its query to the next leader, and block that one too.
    if task.threads[0] != "writer" or (
        task.purpose is Purpose.QUERY and task.is_wanted(running.item, running.taken_ms)
    ):
        return False
    is_brief = task.purpose in (Purpose.COMMAND, Purpose.DRY_RUN, Purpose.QUERY, Purpose.FLUSH)
    return system_time() - running.thread.progressed_at >= (STUCK_SECONDS if is_brief else WHOLE_STATE_STUCK_SECONDS)


def describe(running: RunningTask) -> str:
    """Return what a task does and for how long, with the engine's method and the lines at which it is."""
    text = f"{running.task.purpose.value} has been running for {system_time() - running.began_at:.0f} s"
    top = sys._current_frames().get(running.thread.ident or 0)
    stack = [(frame.f_code, line) for frame, line in traceback.walk_stack(top)][::-1] if top else []
    own = [each for each in stack if not each[0].co_filename.startswith((_PACKAGE_PATH, threading.__file__))]
    places = [f"{code.co_qualname} ({code.co_filename}:{line})" for code, line in own[:_FRAMES_MAX] or stack[-1:]]
    return f"{text}, in {' > '.join(places)}" if places else text
