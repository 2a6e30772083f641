"""The stored form of a task: its call, which never changes, and its progress, which is absent until it starts."""

import json
from dataclasses import dataclass, field, replace
from datetime import datetime
from traceback import format_exception
from typing import Any, Final, NoReturn, Self

from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.exceptions import InvalidTask
from django.utils import timezone
from django.utils.module_loading import import_string

from aegis_replication import sync

_TRACEBACK_CHARACTERS_MAX: Final = 20_000


class _Json:
    """A dataclass of JSON values, with times in ISO 8601. Unlike msgspec, `json` takes all that Django allows."""

    @classmethod
    def decode(cls, found: sync.KeyValue | None) -> Self:
        """Return the object that a key holds; for an absent key, the defaults."""
        return cls() if found is None else cls(**json.loads(found.value))

    def encode(self) -> bytes:
        """Return the object as JSON. Raises ValueError for an integer with thousands of digits."""
        return json.dumps(vars(self), ensure_ascii=False, separators=(",", ":")).encode(errors="surrogatepass")


@dataclass(frozen=True, kw_only=True)
class Progress(_Json):
    """The status, attempts and outcome of a task's call."""

    status: str = TaskResultStatus.READY.value
    started_at: str | None = None
    last_attempted_at: str | None = None
    finished_at: str | None = None
    worker_ids: list[str] = field(default_factory=list)
    errors: list[dict[str, str]] = field(default_factory=list)  # with the fields of TaskError
    return_value: Any = None

    def started(self, worker_id: str, now: str) -> Self:
        """Return the progress with a further attempt."""
        running, started_at, ids = TaskResultStatus.RUNNING.value, self.started_at or now, [*self.worker_ids, worker_id]
        return replace(self, status=running, started_at=started_at, last_attempted_at=now, worker_ids=ids)

    def succeeded(self, value: Any) -> Self:
        """Return the progress as finished with the return value `value`."""
        return replace(self, status=TaskResultStatus.SUCCESSFUL.value, finished_at=now(), return_value=value)

    def failed(self, error: BaseException) -> Self:
        """Return the progress as finished with `error`."""
        stored = {
            "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
            "traceback": "".join(format_exception(error))[-_TRACEBACK_CHARACTERS_MAX:],
        }
        return replace(
            self, status=TaskResultStatus.FAILED.value, finished_at=now(), errors=[stored], return_value=None
        )


@dataclass(frozen=True, kw_only=True)
class Call(_Json):
    """A call of the task at `path`."""

    id: str
    path: str
    backend: str
    queue_name: str
    args: Any
    kwargs: Any
    run_after: str | None
    enqueued_at: str

    def result(self, progress: Progress, task: "Task[..., Any] | None" = None) -> "TaskResult[Any, Any]":
        """Return Django's result of this call. `task` is imported unless it is given."""
        result = TaskResult(
            task=task or self._task(),
            id=self.id,
            status=TaskResultStatus(progress.status),
            enqueued_at=_time(self.enqueued_at),
            started_at=_time(progress.started_at),
            last_attempted_at=_time(progress.last_attempted_at),
            finished_at=_time(progress.finished_at),
            args=self.args,
            kwargs=self.kwargs,
            backend=self.backend,
            errors=[TaskError(**each) for each in progress.errors],
            worker_ids=list(progress.worker_ids),
        )
        object.__setattr__(result, "_return_value", progress.return_value)  # as Django's own backends set it
        return result

    def _task(self) -> "Task[..., Any]":
        """Return the task as it was enqueued, also if a later deploy has removed its function or its queue."""
        given: dict[str, Any] = {
            "backend": self.backend,
            "queue_name": self.queue_name,
            "priority": DEFAULT_TASK_PRIORITY,
            "run_after": _time(self.run_after),
        }
        try:
            task = import_task(self.path)
        except Exception, SystemExit:

            def missing(*args: object, **kwargs: object) -> NoReturn:
                import_task(self.path)
                raise ImportError(f"{self.path} couldn't be imported")

            missing.__module__, _, missing.__qualname__ = self.path.rpartition(".")
            missing.__name__ = missing.__qualname__
            return _FormerTask(func=missing, takes_context=False, **given)
        try:
            return task.using(**given)
        except InvalidTask:
            return _FormerTask(func=task.func, takes_context=task.takes_context, **given)


class _FormerTask(Task):  # type: ignore[type-arg]
    """A task that was valid when it was enqueued."""

    def __post_init__(self) -> None:
        """Skip the backend's validation."""


def import_task(path: str) -> "Task[..., Any]":
    """Return the task at `path`. Raises what its import raises, or InvalidTask for anything but a task."""
    task = import_string(path)
    if not isinstance(task, Task):
        raise InvalidTask(f"{path} is not a task: decorate the function with @task where it is defined")
    return task


def now() -> str:
    """Return Django's current time, as it is stored."""
    return timezone.now().isoformat()


def _time(text: str | None) -> datetime | None:
    """Return a stored time."""
    return None if text is None else datetime.fromisoformat(text)
