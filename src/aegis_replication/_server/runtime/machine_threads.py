"""The threads that run the tasks of storage engines. Each replica has a writer, a copier and its readers."""

import asyncio
import logging
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Final, Protocol

from aegis_replication._base.clock import now_ms
from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._base.thread_pool import run_in_thread
from aegis_replication._core.replica.effects import Lane, MachineTask, Purpose
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication.errors import Overloaded
from aegis_replication.state_machine._threaded import ThreadedMachine

log = logging.getLogger("aegis.node")

_SLOW_MS: Final = 5_000.0  # after which a task is logged, and again whenever its time has doubled
_QUEUED_MS_MAX: Final = 5_000.0  # of a query. Its client may have given up; if not, it asks again
_PACKAGE_PATH: Final = __file__.rpartition("_server")[0]


class TaskRunner(Protocol):
    """Runs tasks: in threads, or in the simulator's virtual time."""

    def begin(self, task: MachineTask) -> None:
        """Begin a task after the earlier ones of its lane. Its MachineTaskDone comes later."""

    async def close(self, group: GroupId | None = None) -> None:
        """Drop the waiting tasks of one group or all, wait for the running ones, and close the machines."""


class _Lane:
    """A queue of tasks, each with the time at which it was taken, and the threads that serve it."""

    def __init__(self) -> None:
        self.tasks: SimpleQueue[tuple[MachineTask, float] | None] = SimpleQueue()
        self.threads: list[threading.Thread] = []

    def end(self) -> None:
        """Wait until the threads have ended."""
        for _ in self.threads:
            self.tasks.put(None)
        for thread in self.threads:
            thread.join()


class MachineThreads:
    """The TaskRunner of a real node. `answer` is called on `loop` with the tasks that have ended."""

    def __init__(
        self, node: NodeId, loop: asyncio.AbstractEventLoop, answer: Callable[[list[MachineTaskDone]], None]
    ) -> None:
        self._node, self._loop, self._answer = node, loop, answer
        self._groups: dict[GroupId, tuple[ThreadedMachine, dict[Lane, _Lane]]] = {}
        self._done: deque[MachineTaskDone] = deque()
        self._is_waking = False
        self._busy: dict[int, tuple[MachineTask, float]] = {}  # by thread: its task, and when it began that
        self._logged_ms: dict[MachineTask, float] = {}  # the age at which each slow task was logged last
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, task: MachineTask) -> None:
        """Queue a task. A lane's threads start with its first one."""
        if task.group not in self._groups:
            self._groups[task.group] = task.threaded, {}
            self._timer = self._timer or self._loop.call_later(1.0, self._log_slow_tasks)
        lanes, (name, count) = self._groups[task.group][1], task.threads
        if (lane := lanes.get(name)) is None:
            lane = lanes[name] = _Lane()
            for _ in range(count):
                thread = threading.Thread(target=self._serve, args=(lane, task.group, task.threaded, name), daemon=True)
                thread.name = f"aegis-{name}-{task.group}"
                thread.start()
                lane.threads.append(thread)
        lane.tasks.put((task, now_ms()))

    def _serve(self, lane: _Lane, group: GroupId, threaded: ThreadedMachine, name: Lane) -> None:
        """Run the tasks of a lane until it ends. The writer then closes the machine, which it has opened."""
        while (taken := lane.tasks.get()) is not None:
            if not threaded.is_stopping:
                self._done.append(self._run(*taken))
                if not self._is_waking:
                    self._is_waking = True
                    with suppress(RuntimeError):  # the loop is closed
                        self._loop.call_soon_threadsafe(self._deliver)
            del taken
        if name == "writer" and (
            error := self._run(MachineTask(group, threaded, name, Purpose.STOP, threaded.close), 0.0).error
        ):
            log.error("node=%s group=%d: its engine has raised in close", self._node, group, exc_info=error)

    def _run(self, task: MachineTask, taken_ms: float) -> MachineTaskDone:
        """Run one task in this thread."""
        thread, began_ms = threading.get_ident(), now_ms()
        if task.lane == "reader" and began_ms - taken_ms > _QUEUED_MS_MAX:
            return MachineTaskDone(task.group, task, taken_ms, error=Overloaded("the engine is busy: try again later"))
        self._busy[thread] = task, began_ms
        try:
            return MachineTaskDone(task.group, task, taken_ms, task.run())
        except BaseException as error:
            return MachineTaskDone(task.group, task, taken_ms, error=error)
        finally:
            del self._busy[thread]

    def _deliver(self) -> None:
        """Report the tasks that have ended."""
        self._is_waking = False
        events = [self._done.popleft() for _ in range(len(self._done))]
        if events := [event for event in events if not event.task.threaded.is_stopping]:
            self._answer(events)

    def _log_slow_tasks(self) -> None:
        """Log each slow task, with the lines of the engine at which it is."""
        self._timer = self._loop.call_later(1.0, self._log_slow_tasks) if self._groups else None
        busy = self._busy.copy()
        self._logged_ms = {task: self._logged_ms.get(task, _SLOW_MS / 2) for task, _ in busy.values()}
        for thread, (task, began_ms) in busy.items():
            if (age_ms := now_ms() - began_ms) >= 2 * self._logged_ms[task]:
                self._logged_ms[task] = age_ms
                stack = traceback.extract_stack(sys._current_frames().get(thread))
                own = [each for each in stack if not each.filename.startswith((_PACKAGE_PATH, threading.__file__))]
                where = " > ".join(f"{each.name} ({each.filename}:{each.lineno})" for each in own[:4] or stack[-1:])
                text = "node=%s group=%d: %s has been running for %.0f s, in %s"
                log.warning(text, self._node, task.group, task.purpose.value, age_ms / 1000.0, where)

    async def close(self, group: GroupId | None = None) -> None:
        """Drop the waiting tasks of one group or all, wait for the running ones, and close the machines."""
        closing = {each: held for each, held in self._groups.items() if group in (None, each)}
        for threaded, _ in closing.values():
            threaded.is_stopping = True
        for each, (_, lanes) in closing.items():
            for name in sorted(lanes, key=lambda name: name == "writer"):
                await run_in_thread(lanes[name].end)
            self._groups.pop(each, None)
