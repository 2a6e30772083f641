"""The client that Django's settings name, and the system check of those settings."""

import os
import sys
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from aegis_replication import sync
from aegis_replication.contrib._locations import MEMORY, client_for, directory_of
from aegis_replication.errors import ConfigError


def client() -> sync.Client:
    """Return this process's client for `AEGIS_LOCATION`, or for `AEGIS_TEST_LOCATION` in a run of tests.

    Raises ImproperlyConfigured if the setting is missing or invalid.
    """
    name, location = _location()
    try:
        return client_for(location, token=getattr(settings, "AEGIS_TOKEN", None) or "")
    except ConfigError as error:
        raise ImproperlyConfigured(f"{name}: {error}") from None


def clear_test_data() -> None:
    """Delete all keys of the tests' database, with its sessions and tasks. Raises ImproperlyConfigured elsewhere."""
    if not _is_testing():
        raise ImproperlyConfigured("clear_test_data() would delete the real data: call it only in a run of tests")
    client().delete_range(start="")


def check_location(**_: object) -> list[checks.CheckMessage]:
    """Return the faults of the location's setting. This doesn't connect, so it also works in a build."""
    try:
        client()
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="aegis.E001")]
    name, location = _location()
    if location == MEMORY and not _is_testing():
        return [checks.Warning(f"{name} gives each process a database of its own, which ends with it", id="aegis.W002")]
    if (directory := directory_of(os.fspath(location))) is None:
        return []
    path = Path(directory).expanduser()
    if file := next((each for each in (path, *path.parents) if os.path.isfile(each)), None):
        return [checks.Error(f"{name}: {file} is not a directory", id="aegis.E002")]
    if not path.is_absolute():
        why = f"{name} is a relative path, so each working directory gets a database of its own"
        return [checks.Warning(why, hint=f"Write BASE_DIR / {directory!r}.", id="aegis.W001")]
    return []


def _location() -> tuple[str, Any]:
    """Return the name and the value of the setting that applies to this process."""
    if _is_testing():
        return "AEGIS_TEST_LOCATION", getattr(settings, "AEGIS_TEST_LOCATION", MEMORY)
    return "AEGIS_LOCATION", getattr(settings, "AEGIS_LOCATION", None)


def _is_testing() -> bool:
    """Return whether this process is `manage.py test` or pytest, or has set up Django's test environment.

    The last alone comes too late for a model's module, which may keep the client that it gets at its import.
    """
    if sys.argv[1:2] == ["test"] and Path(sys.argv[0]).stem in ("manage", "django-admin", "__main__"):
        return True
    if "PYTEST_VERSION" in os.environ and "pytest" in sys.modules:  # a server that a test starts has only the first
        return True
    # The public sign, `mail.outbox`, also appears outside tests with the e-mail backend "locmem".
    utilities = sys.modules.get("django.test.utils")
    return hasattr(getattr(utilities, "_TestState", None), "saved_data")
