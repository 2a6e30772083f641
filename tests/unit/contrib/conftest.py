"""Fixtures for the backends of frameworks."""

import django
import pytest
from django.conf import settings

from aegis_replication.contrib import _grammar, _locations


@pytest.fixture(autouse=True)
def own_clients():
    """Close the clients that `client_for` has made during a test."""
    yield
    while _locations._clients:
        _locations._clients.popitem()[1].close()
    _locations._handed_out.clear()
    _grammar._parse.cache_clear()


@pytest.fixture(scope="session")
def django_project():
    """Set up Django in this process, with the application and its backend for tasks."""
    settings.configure(
        INSTALLED_APPS=["aegis_replication.contrib.django"],
        LOGGING_CONFIG=None,
        SECRET_KEY="only for tests",
        TASKS={"default": {"BACKEND": "aegis_replication.contrib.django.tasks.Backend", "QUEUES": ["default", "mail"]}},
    )
    django.setup()
