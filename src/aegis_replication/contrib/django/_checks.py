"""The system checks of the application's settings. They don't connect, so they also work in a build."""

import os
from pathlib import Path

import django
from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from aegis_replication.contrib._grammar import MEMORY
from aegis_replication.contrib.django._settings import is_testing, location, setting_name, trial_client


def check_location(**_: object) -> list[checks.CheckMessage]:
    """Return the faults of the location's setting."""
    try:
        with trial_client():
            name, found = setting_name(), location()
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="aegis.E001")]
    if found.place == MEMORY and not is_testing():
        return [checks.Warning(f"{name} gives each process a database of its own, which ends with it", id="aegis.W002")]
    return _check_directory(name, Path(found.place)) if found.is_directory else []


def check_django_version(**_: object) -> list[checks.CheckMessage]:
    """Return a warning if `TASKS` names this package's backend, and Django is too old to read that setting."""
    tasks = repr(getattr(settings, "TASKS", None))  # before Django 6, the setting may have any form
    if django.VERSION >= (6,) or "aegis_replication.contrib.django.tasks.Backend" not in tasks:
        return []
    why = f"the backend in TASKS needs Django 6, but this is Django {django.get_version()}"
    return [checks.Warning(why, hint="Install Django 6.", id="aegis.W004")]


def _check_directory(name: str, path: Path) -> list[checks.CheckMessage]:
    """Return the faults of the directory that the setting `name` has."""
    nearest = next(each for each in (path.absolute(), *path.absolute().parents) if os.path.exists(each))
    if not nearest.is_dir():
        return [checks.Error(f"{name}: {nearest} is not a directory", id="aegis.E002")]
    if not path.is_absolute():
        why = f"{name} is a relative path, so each working directory gets a database of its own"
        return [checks.Warning(why, hint=f"Write BASE_DIR / {str(path)!r}.", id="aegis.W001")]
    if not os.access(nearest, os.W_OK | os.X_OK):  # only a warning, because the server may run as another user
        hint = f"Make the user who runs the server and the workers the owner of {path}, or choose another directory."
        return [checks.Warning(f"{name}: this user can't write to {nearest}", hint=hint, id="aegis.W003")]
    return []
