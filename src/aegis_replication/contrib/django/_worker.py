"""The worker, which runs the tasks of one backend one after another, and records their results."""

import itertools
import logging
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from traceback import format_exception
from typing import Any, Final

from django.db import connections, reset_queries
from django.tasks import TaskContext, TaskResultStatus
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from aegis_replication import sync
from aegis_replication.contrib.django._records import Record
from aegis_replication.contrib.django._settings import client
from aegis_replication.contrib.django.tasks import Backend, WorkerLost
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Retryable

log = logging.getLogger("aegis.tasks")

# A client waits on one queue at a time, so a worker of several waits on each in turn.
_SOLE_WAIT_SECONDS: Final = 0.5  # until a request to stop is noticed
_IDLE_WAIT_SECONDS: Final = 0.05
_BUSY_WAIT_SECONDS: Final = 0.001
_RETRY_SECONDS: Final = 0.5
_TRACEBACK_CHARACTERS_MAX: Final = 20_000

Change = Callable[[Record], Record]


class Worker:
    """Runs the tasks of `queue_names` on the calling thread, until `is_stopping` is set."""

    def __init__(self, backend: Backend, queue_names: Sequence[str]) -> None:
        self.id = str(uuid.uuid4())
        self.is_stopping = False
        self._backend, self._db = backend, client()
        self._queues = [backend._queue(name) for name in queue_names]

    def run(self, *, is_batch: bool) -> Iterator[Record]:
        """Run tasks, and yield the record of each. With `is_batch`, end when no task is due."""
        misses = 0  # queues in a row that had no task
        for queue in itertools.cycle(self._queues):
            is_idle = misses >= len(self._queues)
            if self.is_stopping or (is_batch and is_idle):
                return
            seconds = (
                _SOLE_WAIT_SECONDS if len(self._queues) == 1 else _IDLE_WAIT_SECONDS if is_idle else _BUSY_WAIT_SECONDS
            )
            if (job := queue.get(timeout=0 if is_batch else seconds)) is None:
                misses += 1
                continue
            misses, record = 0, None
            # The block renews the claim. If the worker dies before its end, the next one finds the result, if any.
            with suppress(sync.ClaimLost), job:
                record = self._run_job(job)
            if record is not None:
                yield record

    def _run_job(self, job: sync.Job[str]) -> Record | None:
        """Run the task of a claimed job, and return its final record; None if another worker has finished it."""
        now = timezone.now().isoformat()

        def start(record: Record) -> Record:
            if record.last_attempted_at == now and record.worker_ids[-1:] == [self.id]:  # only the reply was lost
                return record
            if len(record.worker_ids) >= self._backend._options.attempts:
                return _failed(record, WorkerLost(f"each of {len(record.worker_ids)} attempts has lost its worker"))
            return replace(
                record,
                status=TaskResultStatus.RUNNING.value,
                started_at=record.started_at or now,
                last_attempted_at=now,
                worker_ids=[*record.worker_ids, self.id],
            )

        # After an outage, only the claim's renewal shows that no other worker has taken the task.
        record = self._store(job.value, start, job.extend)
        if record is None or record.finished_at is not None:
            return self._announce(record)
        _recycle_connections()
        try:
            value = normalize_json(self._call(record))
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # Django's log takes the traceback from the exception that is being handled
            return self._announce(self._store(record.id, partial(_failed, error=error)))
        else:
            return self._announce(self._store(record.id, partial(_succeeded, value=value)))
        finally:
            _recycle_connections()

    def _call(self, record: Record) -> Any:
        """Call the task of `record`, and return what it returns."""
        result = record.result(self._backend.alias)
        task_started.send_robust(type(self._backend), task_result=result)
        context: list[Any] = [TaskContext(task_result=result)] if result.task.takes_context else []
        return result.task.call(*context, *result.args, **result.kwargs)

    def _announce(self, record: Record | None) -> Record | None:
        """Send `task_finished` for a finished `record`, and return it."""
        if record is not None:
            try:
                result = record.result(self._backend.alias)
            except Exception:  # the signal needs the task, so nothing else would log its failure
                log.exception("task %s has finished as %s, but can't be imported", record.id, record.status)
            else:
                task_finished.send_robust(type(self._backend), task_result=result)
        return record

    def _store(self, result_id: str, change: Change, before_retry: Callable[[], None] | None = None) -> Record | None:
        """Do as `_update`. If the new record is too large, or isn't JSON, fail the task and drop its arguments."""
        try:
            return self._update(result_id, change, before_retry)
        except ValueError as error:  # which includes LimitExceeded
            fail = partial(_failed, error=error.with_traceback(None))
            return self._update(result_id, lambda record: fail(replace(record, args=[], kwargs={})), before_retry)

    def _update(self, result_id: str, change: Change, before_retry: Callable[[], None] | None) -> Record | None:
        """Apply `change` to a task's record, and return the new one; None if it is gone, or was finished by another.

        This outlasts any outage or lack of room, because giving up would run the task again.
        """
        finished_at: list[
            str | None
        ] = []  # of the attempts to write, one of which may have been applied without a reply
        key = self._backend._key(result_id)

        def update(tx: sync.Transaction) -> Record | None:
            if (found := tx.get(key)) is None:
                return None
            record = Record.decode(found.value)
            if record.finished_at is not None:
                return record if record.finished_at in finished_at else None
            record = change(record)
            finished_at.append(record.finished_at)
            tx.put(key, record.encode(), ttl=None if record.finished_at is None else self._backend._options.result_ttl)
            return record

        is_retry = False
        while True:
            try:
                if is_retry and before_retry is not None:
                    before_retry()
                return self._db.transact(update)
            except (Retryable, DeadlineExceeded, OutcomeUnknown) as error:
                if not is_retry:
                    log.warning("task %s: waiting until its state can be stored: %s", result_id, error)
                is_retry = True
                time.sleep(_RETRY_SECONDS)


def _succeeded(record: Record, value: Any) -> Record:
    """Return `record` as finished with the return value `value`."""
    now = timezone.now().isoformat()
    return replace(record, status=TaskResultStatus.SUCCESSFUL.value, finished_at=now, return_value=value)


def _failed(record: Record, error: BaseException) -> Record:
    """Return `record` as finished with `error`."""
    stored = {
        "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
        "traceback": "".join(format_exception(error))[-_TRACEBACK_CHARACTERS_MAX:],
    }
    return replace(
        record, status=TaskResultStatus.FAILED.value, finished_at=timezone.now().isoformat(), errors=[stored]
    )


def _recycle_connections() -> None:
    """Close the ORM's broken and old connections, as around a request. A test's transaction stays open."""
    reset_queries()
    for connection in connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
