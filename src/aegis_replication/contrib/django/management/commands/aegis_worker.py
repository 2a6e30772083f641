"""The command `manage.py aegis_worker`."""

import signal
import threading
from argparse import ArgumentParser
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, DEFAULT_TASK_QUEUE_NAME, task_backends
from django.tasks.exceptions import InvalidTaskBackend

from aegis_replication.contrib.django._worker import Worker
from aegis_replication.contrib.django.tasks import Backend
from aegis_replication.errors import AegisError


class Command(BaseCommand):
    """Runs a worker until it receives a signal."""

    help = (
        "Run the tasks of a backend, one at a time. After SIGTERM or Ctrl-C, the running task is finished first. "
        "A second signal interrupts it, and another worker runs it again."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's options."""
        parser.add_argument("--backend", default=DEFAULT_TASK_BACKEND_ALIAS, help="the backend's alias in TASKS")
        parser.add_argument(
            "--queue-name", default="", help="the queues, separated by commas; by default, the backend's QUEUES"
        )
        parser.add_argument("--batch", action="store_true", help="stop as soon as no task is due")

    def handle(self, *, backend: str, queue_name: str, batch: bool, verbosity: int, **_: Any) -> None:
        """Run the worker, and print a line for each task."""
        chosen = _backend(backend)
        known = sorted(chosen.queues)
        names = [name.strip() for name in queue_name.split(",") if name.strip()] or known or [DEFAULT_TASK_QUEUE_NAME]
        if known and (unknown := sorted({*names} - {*known})):
            raise CommandError(f"the backend {backend!r} has no queue {unknown[0]!r}: give some of {', '.join(known)}")
        try:
            worker = Worker(chosen, names)
            with _stopping_at_signals(worker):
                self._report(verbosity, f"worker {worker.id} runs the tasks of: {', '.join(names)}")
                for record in worker.run(is_batch=batch):
                    errors = [each["exception_class_path"] for each in record.errors]
                    self._report(verbosity, " ".join([record.id, record.path, record.status, *errors]))
        except AegisError as error:
            raise CommandError(str(error)) from error
        except KeyboardInterrupt:
            raise CommandError("interrupted: an unfinished task will run again", returncode=130) from None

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


@contextmanager
def _stopping_at_signals(worker: Worker) -> Iterator[None]:
    """Let the first signal stop `worker` after its task, and the second at once. Only the main thread gets signals."""

    def stop(*_: object) -> None:
        if worker.is_stopping:
            raise KeyboardInterrupt
        worker.is_stopping = True

    numbers = (signal.SIGINT, signal.SIGTERM) if threading.current_thread() is threading.main_thread() else ()
    earlier = {number: signal.signal(number, stop) for number in numbers}
    try:
        yield
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)
