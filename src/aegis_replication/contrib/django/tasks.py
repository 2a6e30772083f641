"""A backend for the tasks of Django 6. `manage.py aegis_worker` runs them.

TASKS = {"default": {"BACKEND": "aegis_replication.contrib.django.tasks.Backend"}}
"""

import math
import time
import uuid
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

import msgspec
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskResult
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskException, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.functional import cached_property
from django.utils.json import normalize_json

from aegis_replication import sync
from aegis_replication.contrib._keys import TTL_SECONDS_MAX, digest
from aegis_replication.contrib.django._records import Call, Progress, import_task, now
from aegis_replication.contrib.django._settings import client, location, trial_client
from aegis_replication.errors import AegisError, InvalidArgument

__all__ = ["Backend", "WorkerLost"]


_APP: Final = "aegis_replication.contrib.django"
# The worker counts the runs and records a task's failure. A dead letter would leave the result unfinished.
_DELIVERIES_MAX: Final = 1_000_000
_SEARCHED_KEYS: Final = 100  # in one search for cancelled tasks


class WorkerLost(TaskException):
    """The error of a task whose worker has died in each of its attempts."""


class _Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The backend's `OPTIONS`, with times in seconds."""

    result_ttl: float | None = 86400
    visibility: float = 30
    attempts: int = 3

    def __post_init__(self) -> None:
        if not (self.result_ttl is None or 1 <= self.result_ttl <= TTL_SECONDS_MAX):
            raise ValueError("result_ttl must be 1 second or more, or None")
        if not (1 <= self.visibility <= TTL_SECONDS_MAX and self.attempts >= 1):
            raise ValueError("visibility and attempts must be 1 or more")


class Backend(BaseTaskBackend):
    """A durable backend with several queues, `run_after`, async tasks and results, but without priorities.

    Its `OPTIONS`, with times in seconds or as timedelta:

    * `result_ttl`: for how long a finished task's result is kept; one day by default, and None for ever.
    * `visibility`: after how long the task of a dead worker runs again; 30 seconds by default.
    * `attempts`: how often a task is started before it fails with WorkerLost; 3 by default. A task that raises an
      exception has failed at once, and isn't run again.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = False

    def enqueue[**P, R](self, task: "Task[P, R]", args: Any, kwargs: Any) -> "TaskResult[P, R]":
        """Store the task durably, and return its result. That isn't part of a transaction of Django's ORM."""
        self.validate_task(task)
        try:
            import_task(task.module_path)
            queue = self._queue(task.queue_name)
        except (ImportError, InvalidArgument) as error:
            raise InvalidTask(f"no worker could run {task.module_path}: {error}") from error
        call = Call(
            id=str(uuid.uuid4()),
            path=task.module_path,
            backend=self.alias,
            queue_name=task.queue_name,
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            run_after=None if task.run_after is None else task.run_after.isoformat(),
            enqueued_at=now(),
        )
        delay = 0 if task.run_after is None else max(task.run_after.timestamp() - time.time(), 0)

        def store(tx: sync.Transaction) -> None:
            tx.put(self._keys(call.id)[0], call.encode())
            queue.within(tx).put(call.id, delay=delay, id=call.id)

        client().transact(store)
        result = call.result(Progress(), task)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> "TaskResult[..., Any]":
        """Return the current result of a task. Raises TaskResultDoesNotExist if it is unknown or has expired.

        A task whose job was removed from its queue has failed with a TaskException. Its result expires too.
        """
        call, progress = self._load(result_id)
        if progress.finished_at is None and not self._has_job(call):
            call, progress = self._load(result_id)  # it may have finished just now
            if progress.finished_at is None:
                with suppress(AegisError):  # a worker does it later
                    self._expire(call.id)
                failed = progress.failed(TaskException("the task's job was cancelled"))
                progress = replace(failed, finished_at=progress.last_attempted_at or call.enqueued_at)
        return call.result(progress)

    def check(self, **kwargs: Any) -> list[checks.CheckMessage]:
        """Return the faults of this backend's settings."""
        if not apps.is_installed(_APP):
            why = f"TASKS[{self.alias!r}] has no worker without its application"
            return [checks.Error(why, hint=f"Add {_APP!r} to INSTALLED_APPS.", id="aegis.E003")]
        try:
            self._options  # noqa: B018
            with trial_client() as db:
                for name in self.queues:
                    self._queue(name, db)
        except (ImproperlyConfigured, InvalidArgument) as error:
            return [checks.Error(f"TASKS[{self.alias!r}] is unusable: {error}", id="aegis.E004")]
        return []

    @cached_property
    def _options(self) -> _Options:
        """The backend's options. Raises ImproperlyConfigured."""
        given = {
            name: each.total_seconds() if isinstance(each, timedelta) else each for name, each in self.options.items()
        }
        try:
            return msgspec.convert(given, _Options)
        except msgspec.ValidationError as error:
            raise ImproperlyConfigured(f"OPTIONS takes result_ttl, visibility and attempts: {error}") from None

    def _queue(self, name: str, db: sync.Client | None = None) -> sync.Queue[str]:
        """Return the queue of the ids of the tasks that have the queue name `name`. `db` defaults to `client()`."""
        alias, visibility = self.alias.replace(".", "%2E"), self._options.visibility  # no two backends share a queue
        db, root = client() if db is None else db, f"{location().prefix}queues"
        return db.queue(f"django.{alias}.{name}", str, root=root, visibility=visibility, attempts=_DELIVERIES_MAX)

    @property
    def _prefix(self) -> str:
        """The common beginning of all keys of this backend's tasks."""
        return f"{location().prefix}tasks/{self.alias}/{{"

    def _keys(self, result_id: str) -> tuple[str, str]:
        """Return the keys of a task's call and of its progress. The braces keep them in one shard."""
        prefix = f"{self._prefix}{digest(result_id)}}}/"
        return prefix + "call", prefix + "progress"

    def _has_job(self, call: Call) -> bool:
        """Return whether a task is in its queue. The jobs of release 0.3.0 have other ids, so they need a scan."""
        queue = self._queue(call.queue_name)
        return queue.find(call.id) is not None or any(job.value == call.id for job in queue.jobs())

    def _expire_cancelled(self) -> None:
        """Let the cancelled tasks of one page expire. Keys are hashes, so each search begins at a random one."""
        if self._options.result_ttl is None:
            return
        db, start = client(), self._keys(str(uuid.uuid4()))[0]
        items = db.list(prefix=self._prefix, start=start, limit=_SEARCHED_KEYS).items
        if len(items) < _SEARCHED_KEYS:
            items += db.list(prefix=self._prefix, end=start, limit=_SEARCHED_KEYS - len(items)).items
        found = {each.key.decode(): each for each in items}
        queued: dict[str, set[object]] = {}  # by queue; a scan also finds jobs that have other ids than their tasks
        for call in [Call.decode(each) for key, each in found.items() if key.endswith("}/call")]:
            (call_key, progress_key), queue = self._keys(call.id), self._queue(call.queue_name)
            is_done = Progress.decode(found.get(progress_key)).finished_at is not None
            if is_done or queue.find(call.id) is not None or db.ttl(call_key) != math.inf:
                continue
            if call.queue_name not in queued:
                queued[call.queue_name] = {job.value for job in queue.jobs()}
            if call.id not in queued[call.queue_name]:
                self._expire(call.id)

    def _expire(self, result_id: str) -> None:
        """Give the records of an unfinished task without a job the ttl of a result, unless they have one."""
        keys, ttl = self._keys(result_id), self._options.result_ttl

        def store(tx: sync.Transaction) -> None:
            call, progress = tx.get_many(keys)
            if call is not None and Progress.decode(progress).finished_at is None:
                tx.put(keys[0], call.value, ttl=ttl)
                tx.put(keys[1], Progress.decode(progress).encode(), ttl=ttl)

        if ttl is not None and client().ttl(keys[0]) == math.inf:
            client().transact(store)

    def _load(self, result_id: str) -> tuple[Call, Progress]:
        """Return a task's decoded call and progress. Raises TaskResultDoesNotExist."""
        call, progress = self._read(str(result_id))
        if call is None:
            raise TaskResultDoesNotExist(result_id)
        return Call.decode(call), Progress.decode(progress)

    def _read(self, result_id: str) -> list[sync.KeyValue | None]:
        """Return a task's stored call and progress."""
        # The progress first: if the two are read apart and expire in between, the call is missing too.
        return client().get_many(self._keys(result_id)[::-1])[::-1]
