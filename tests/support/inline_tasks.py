"""A substitute for the threads of storage engines, for nodes in virtual time."""

import time
from collections.abc import Callable
from typing import Any

from aegis_replication._core.replica.effects import MachineTask
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication._server.runtime.machine_threads import DEFER_SECONDS, DEFER_SECONDS_MAX, MachineThreads


class InlineTasks(MachineThreads):
    """Runs the tasks of storage engines on the event loop, in order, each a millisecond after it was begun."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._machines: dict[int, Any] = {}

    def now_seconds(self) -> float:
        """Return the loop's time. It must differ at each call, which keeps the order."""
        return time.monotonic()

    def begin(self, task: MachineTask) -> None:
        if not task.threaded.is_stopping:
            self._machines[task.group] = task.threaded
            taken_at = self.now_seconds()
            self._loop.call_at(taken_at + 0.001, self._run_task, task, 1000 * taken_at)

    def _run_task(self, task: MachineTask, taken_ms: float) -> None:
        if task.threaded.is_stopping:
            return
        if task.items:
            value, error = [(item, *_outcome_of(task.run, item)) for item in task.items], None
        else:
            value, error = _outcome_of(task.run)
        self._answer([MachineTaskDone(task.group, task, taken_ms, value, error=error)])

    async def close(self, group: int | None = None) -> None:
        for each in [each for each in self._machines if group in (None, each)]:
            machine = self._machines.pop(each)
            machine.is_stopping = True
            machine.close()


class DeferringTasks(InlineTasks):
    """Also puts off a follower's batch for as long as a real node may. A query or a later task ends that."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._waiting: dict[int, MachineTask] = {}  # by group

    def begin(self, task: MachineTask) -> None:
        if earlier := self._waiting.pop(task.group, None):
            super().begin(earlier)
        if task.is_deferrable and task.may_wait():
            self._waiting[task.group] = task
            self._loop.call_later(DEFER_SECONDS, self._review, task, self._loop.time() + DEFER_SECONDS_MAX)
        else:
            super().begin(task)

    def _review(self, task: MachineTask, until: float) -> None:
        if self._waiting.get(task.group) is not task:
            return
        if self._loop.time() < until and task.may_wait():
            self._loop.call_later(DEFER_SECONDS, self._review, task, until)
        else:
            super().begin(self._waiting.pop(task.group))


def _outcome_of(call: Callable[..., Any], *arguments: Any) -> tuple[Any, Exception | None]:
    try:
        return call(*arguments), None
    except Exception as error:
        return None, error
