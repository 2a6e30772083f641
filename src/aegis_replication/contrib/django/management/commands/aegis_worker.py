"""The command `manage.py aegis_worker`."""

import os
import signal
import threading
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends
from django.tasks.exceptions import InvalidTaskBackend

from aegis_replication.contrib.django._worker import Worker
from aegis_replication.contrib.django.tasks import Backend
from aegis_replication.errors import AegisError


class Command(BaseCommand):
    """Runs a worker until it receives a signal."""

    help = (
        "Run the tasks of a backend, one at a time. After SIGTERM or Ctrl-C, the running task is finished first. "
        "A second signal kills the worker, and another one runs the task again."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's options."""
        parser.add_argument("--backend", default=DEFAULT_TASK_BACKEND_ALIAS, help="the backend's alias in TASKS")
        parser.add_argument(
            "--queue-name", default="*", help="the queues, separated by commas; by default, all the backend's QUEUES"
        )
        parser.add_argument("--batch", action="store_true", help="stop as soon as no task is due")

    def handle(self, *, backend: str, queue_name: str, batch: bool, verbosity: int, **_: Any) -> None:
        """Run the worker, and print a line for each task."""
        chosen = _backend(backend)
        names = _queue_names(chosen, queue_name)
        try:
            worker = Worker(chosen, names)
            with _stopping_at_signals(worker):
                self._report(verbosity, f"worker {worker.id} runs the tasks of: {', '.join(names)}")
                for result in worker.run(is_batch=batch):
                    errors = [each.exception_class_path for each in result.errors]
                    self._report(verbosity, " ".join([result.id, result.task.module_path, result.status, *errors]))
        except AegisError as error:
            raise CommandError(str(error)) from error

    def _report(self, verbosity: int, line: str) -> None:
        """Print `line` at once, even into a pipe."""
        if verbosity:
            self.stdout.write(line)
            self.stdout.flush()


def _backend(alias: str) -> Backend:
    """Return the backend that TASKS has under `alias`. Raises CommandError if it is missing, or of another class."""
    try:
        backend = task_backends[alias]
    except InvalidTaskBackend as error:
        raise CommandError(f"TASKS[{alias!r}]: {error}") from None
    if not isinstance(backend, Backend):
        raise CommandError(f"TASKS[{alias!r}] has another BACKEND: set it to '{Backend.__module__}.Backend'")
    return backend


def _queue_names(backend: Backend, given: str) -> list[str]:
    """Return the queues that --queue-name has `given`. Raises CommandError for none, or for an unknown one."""
    known = sorted(backend.queues)
    names = known if given == "*" else [name.strip() for name in given.split(",") if name.strip()]
    if not names:
        raise CommandError("the worker has no queues: list them in the backend's QUEUES, or give --queue-name")
    if known and (unknown := sorted({*names} - {*known})):
        raise CommandError(f"TASKS[{backend.alias!r}] has no queue {unknown[0]!r}: give some of {', '.join(known)}")
    return names


@contextmanager
def _stopping_at_signals(worker: Worker) -> Iterator[None]:
    """Let the first signal stop `worker` after its task, and the second kill it. Only the main thread gets signals.

    An exception wouldn't do for the second: an async task runs on in another thread, while its job is returned.
    """

    def stop(number: int, _: object) -> None:
        if worker.is_stopping:
            os._exit(128 + number)  # the first process of a container would ignore the signal's default action
        worker.is_stopping = True

    def restore() -> None:
        while earlier:
            signal.signal(*earlier.popitem())

    earlier: dict[int, Any] = {}
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGINT, signal.SIGTERM):
            earlier[number] = signal.signal(number, stop)
        os.register_at_fork(after_in_child=restore)  # or else a task couldn't terminate the processes that it forks
    try:
        yield
    finally:
        restore()
