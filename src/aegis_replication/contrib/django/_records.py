"""The stored form of a task and its result."""

import json
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Self

from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import import_string


@dataclass(frozen=True, kw_only=True)
class Record:
    """A call of a task and its progress, as JSON values. Times are in ISO 8601."""

    id: str
    path: str
    queue_name: str
    args: Any
    kwargs: Any
    run_after: str | None
    enqueued_at: str
    status: str = TaskResultStatus.READY.value
    started_at: str | None = None
    last_attempted_at: str | None = None
    finished_at: str | None = None
    worker_ids: list[str] = field(default_factory=list)
    errors: list[dict[str, str]] = field(default_factory=list)  # with the fields of TaskError
    return_value: Any = None

    @classmethod
    def decode(cls, value: bytes) -> Self:
        """Return the record that `encode` has made."""
        return cls(**json.loads(value))

    def encode(self) -> str:
        """Return the record as JSON. Unlike msgspec, `json` takes all that Django allows, such as NaN."""
        return json.dumps(vars(self), separators=(",", ":"))

    def result(self, backend: str, task: "Task[..., Any] | None" = None) -> "TaskResult[Any, Any]":
        """Return the record as Django's result of `task`. Without that, raises what `import_task` raises."""
        if task is None:
            task = import_task(self.path).using(
                backend=backend,
                queue_name=self.queue_name,
                priority=DEFAULT_TASK_PRIORITY,
                run_after=_time(self.run_after),
            )
        result = TaskResult(
            task=task,
            id=self.id,
            status=TaskResultStatus(self.status),
            enqueued_at=_time(self.enqueued_at),
            started_at=_time(self.started_at),
            last_attempted_at=_time(self.last_attempted_at),
            finished_at=_time(self.finished_at),
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=[TaskError(**each) for each in self.errors],
            worker_ids=list(self.worker_ids),
        )
        object.__setattr__(result, "_return_value", self.return_value)  # as Django's own backends set it
        return result


def import_task(path: str) -> "Task[..., Any]":
    """Return the task at `path`. Raises ImportError, or InvalidTask for anything else, which must never be called."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise InvalidTask(f"{path} is not a task: decorate the function with @task where it is defined")
    return task


def _time(text: str | None) -> datetime | None:
    """Return the time of a record's field."""
    return None if text is None else datetime.fromisoformat(text)
