"""The tasks of machines that run in threads, in virtual time."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import Lane, MachineTask, Purpose
from aegis_replication._core.replica.events import MachineTaskDone
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.checkers._engines import TaskChecker
from aegis_replication.simulation.event_loop import EventLoop

_HELD_POLL_SECONDS: Final = 0.01
_LEAPS_PER_SLOW_DELAY: Final = 20
_STUCK_SECONDS: Final = 0.3  # far less than on a node, so that slow tasks cause handovers
_SLOW_SECONDS_MAX: Final = 1.0  # several election timeouts


class SimulatedTasks:
    """A TaskRunner. Each task takes effect at one moment, with a random delay before it and another after it.

    If the first delay of a writer's task is short, a turn may await it, and it then takes no time.
    """

    slow_share = 0.005  # of the delays
    command_seconds = 0.0  # by which each batch of commands takes longer
    reader_seconds = 0.0  # for which each task of a reader goes on after it has read the state
    quick_seconds = 0.001  # a turn may await a writer's task whose first delay is shorter, as half of them are
    is_batching = True  # whether a batch may hold several entries

    def __init__(
        self, loop: EventLoop, random: Random, checker: TaskChecker, answer: Callable[[list[MachineTaskDone]], None]
    ) -> None:
        self._loop, self._random, self._checker, self._answer = loop, random, checker, answer
        self._queues: defaultdict[tuple[GroupId, Lane], deque[tuple[MachineTask, float]]] = defaultdict(deque)
        self._running: dict[MachineTask, float] = {}  # each with the time of its start
        self._whole_of: dict[MachineTask, MachineTask] = {}  # for each task that stands for one item of another
        self._batch_clock_ms = 0.0
        self._held: Purpose | None = None
        self._quick: tuple[MachineTask, float] | None = None  # a writer's last quick task, with its `taken_ms`
        self._awaited: set[MachineTask] = set()  # those that have run within a turn, until their delay is over

    @contextmanager
    def held(self, purpose: Purpose) -> Iterator[None]:
        """Let the tasks of one purpose occupy their threads without any effect, until the block ends."""
        self._held = purpose
        try:
            yield
        finally:
            self._held = None

    @property
    def is_idle(self) -> bool:
        """Whether no task runs."""
        return not self._running

    def stuck(self) -> dict[GroupId, str]:
        """Return the groups whose writer is stuck, each with the purpose of its task."""
        latest = self._loop.time() - _STUCK_SECONDS
        slow = [task for task, started in self._running.items() if started <= latest]
        return {task.group: task.purpose.value for task in slow if task.threads[0] == "writer"}

    def begin(self, task: MachineTask) -> None:
        """Queue a task. Each of its items takes a thread and delays of its own."""
        if not task.items:
            self._queue(task)
        for item in task.items:
            part = replace(task, items=(item,))
            self._whole_of[part] = task
            self._queue(part)

    def _queue(self, task: MachineTask) -> None:
        self._checker.on_queued(task)
        self._queues[task.group, task.threads[0]].append((task, self._loop.time() * 1000.0))
        self._start_next(task.group, *task.threads)

    def _start_next(self, group: GroupId, lane: Lane, count: int) -> None:
        beside = [each for each in self._running if each.group == group]
        if self._queues[group, lane] and sum(each.threads[0] == lane for each in beside) < count:
            task, taken_ms = self._queues[group, lane].popleft()
            self._checker.on_started(task, beside)
            self._running[task] = self._loop.time()
            extra_seconds = self.command_seconds if task.purpose is Purpose.COMMAND else 0.0
            seconds = self._draw_seconds(task) + extra_seconds
            self._loop.call_later(seconds, self._run_later, task, taken_ms)
            if lane == "writer" and seconds < self.quick_seconds:
                self._quick = task, taken_ms

    def await_quick_write(self) -> list[MachineTaskDone]:
        """Run a writer's quick task that hasn't begun yet within the turn, and return its answer."""
        quick, self._quick = self._quick, None
        if quick is None or quick[0].purpose is self._held:
            return []
        self._awaited.add(quick[0])
        return [self._end(self._run(*quick))]

    def _draw_seconds(self, task: MachineTask) -> float:
        usual = 0.05 if task.lane == "copier" else 0.002
        return self._random.random() * (_SLOW_SECONDS_MAX if self._random.random() < self.slow_share else usual)

    def _read_batch_clock(self) -> float:
        """Return a time that sometimes leaps, so that batches end early although tasks take no virtual time."""
        if self._random.random() < _LEAPS_PER_SLOW_DELAY * self.slow_share or not self.is_batching:
            self._batch_clock_ms += 1000.0 * _SLOW_SECONDS_MAX
        return self._batch_clock_ms

    def _run_later(self, task: MachineTask, taken_ms: float) -> None:
        if self._quick is not None and self._quick[0] is task:
            self._quick = None
        if task in self._awaited:
            self._awaited.remove(task)
        elif task.purpose is self._held:
            self._loop.call_later(_HELD_POLL_SECONDS, self._run_later, task, taken_ms)
        else:
            event = self._run(task, taken_ms)
            extra_seconds = self.reader_seconds if task.threads[0] == "reader" else 0.0
            self._loop.call_later(self._draw_seconds(task) + extra_seconds, lambda: self._answer([self._end(event)]))

    def _run(self, task: MachineTask, taken_ms: float) -> MachineTaskDone:
        self._checker.before_run(task)
        task.threaded.clock_ms = self._read_batch_clock
        try:
            event = MachineTaskDone(task.group, task, taken_ms, task.run(*task.items))
        except InvariantBroken:
            raise
        except Exception as error:
            event = MachineTaskDone(task.group, task, taken_ms, error=error)
        self._checker.after_run(event)
        return event

    def _end(self, event: MachineTaskDone) -> MachineTaskDone:
        self._running.pop(task := event.task)
        self._start_next(task.group, *task.threads)
        if task.items:
            outcome = task.items[0], event.value, event.error
            event = MachineTaskDone(task.group, self._whole_of.pop(task), event.taken_ms, [outcome])
        return event

    async def close(self, group: GroupId | None = None) -> None:
        """Drop the waiting tasks of `group`, and wait for the running ones."""
        for key in [key for key in self._queues if key[0] == group]:
            del self._queues[key]
        while any(task.group == group for task in self._running):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
