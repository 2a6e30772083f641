"""The command `manage.py aegis_worker`."""

import os
import signal
import threading
import time
from argparse import ArgumentParser
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

import django
from django.core.management.base import BaseCommand, CommandError

from aegis_replication._base.system.forking import call_in_forked_child
from aegis_replication._base.system.signals import STOP_SIGNALS
from aegis_replication.errors import AegisError

_REPEAT_SECONDS: Final = 1.0  # a signal to a process group arrives twice if a launcher such as `uv run` forwards it


class Command(BaseCommand):
    """Runs a worker until it receives a signal."""

    help = (
        "Run the tasks of a backend, one at a time. After SIGTERM or Ctrl-C, the running task is finished first. "
        "A further signal, a second or more later, kills the worker, and another worker runs the task again."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the command's options."""
        parser.add_argument("--backend", default="default", help="the backend's alias in TASKS")
        parser.add_argument(
            "--queue-name", default="*", help="the queues, separated by commas; by default, all the backend's QUEUES"
        )
        parser.add_argument("--batch", action="store_true", help="stop as soon as no task is due")

    def handle(self, *, backend: str, queue_name: str, batch: bool, verbosity: int, **_: Any) -> None:
        """Run the worker, and print a line for each task."""
        if django.VERSION < (6,):
            raise CommandError(f"tasks need Django 6, but this is Django {django.__version__}")
        # Both import `django.tasks`, which Django 5.2 lacks.
        from aegis_replication.contrib.django._worker import Worker
        from aegis_replication.contrib.django.management._options import backend_of, queue_names

        chosen = backend_of(backend)
        names = queue_names(chosen, queue_name)
        try:
            worker = Worker(chosen, names)
            notice = f"worker {worker.id} is stopping after its current task; a further signal kills it\n"
            with _stopping_at_signals(worker.stop, notice if verbosity else ""):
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


@contextmanager
def _stopping_at_signals(stop: Callable[[], None], notice: str) -> Iterator[None]:
    """Let the first signal call `stop` and print `notice`, and a later one kill the process.

    Only the main thread gets signals. An exception wouldn't do for the kill: an async task runs on in another thread,
    while its job is returned.
    """
    stopped_at: float | None = None

    def handle(number: int, _: object) -> None:
        nonlocal stopped_at
        if stopped_at is None:
            stopped_at = time.monotonic()
            stop()
            with suppress(OSError):
                os.write(2, notice.encode())  # sys.stderr raises if the signal has interrupted a write to it
        elif time.monotonic() - stopped_at >= _REPEAT_SECONDS:
            os._exit(128 + number)  # the first process of a container would ignore the signal's default action

    def restore() -> None:
        while earlier:
            signal.signal(*earlier.popitem())

    earlier: dict[int, Any] = {}
    if threading.current_thread() is threading.main_thread():
        for number in STOP_SIGNALS:
            earlier[number] = signal.signal(number, handle)
        call_in_forked_child(restore)  # or else a task couldn't terminate the processes that it forks
    try:
        yield
    finally:
        restore()
