"""The backend and the queues that the options of `aegis_worker` name."""

from django.core.management.base import CommandError
from django.tasks import task_backends
from django.tasks.exceptions import InvalidTaskBackend

from aegis_replication.contrib.django.tasks import Backend


def backend_of(alias: str) -> Backend:
    """Return the backend that TASKS has under `alias`. Raises CommandError if it is missing, or of another class."""
    try:
        backend = task_backends[alias]
    except InvalidTaskBackend as error:
        raise CommandError(f"TASKS[{alias!r}]: {error}") from None
    if not isinstance(backend, Backend):
        raise CommandError(f"TASKS[{alias!r}] has another BACKEND: set it to '{Backend.__module__}.Backend'")
    return backend


def queue_names(backend: Backend, given: str) -> list[str]:
    """Return the queues that --queue-name has `given`. Raises CommandError for none, or for an unknown one."""
    known = sorted(backend.queues)
    names = known if given == "*" else [name.strip() for name in given.split(",") if name.strip()]
    if not names:
        raise CommandError("the worker has no queues: list them in the backend's QUEUES, or give --queue-name")
    if known and (unknown := sorted({*names} - {*known})):
        raise CommandError(f"TASKS[{backend.alias!r}] has no queue {unknown[0]!r}: give some of {', '.join(known)}")
    return names
