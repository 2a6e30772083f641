"""Programs that start tests in their own way, or only seem to."""

import sys
from unittest.mock import Mock

import django
import pytest
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.core.management import ManagementUtility, execute_from_command_line
from django.db.backends.signals import connection_created
from django.test import override_settings

from aegis_replication import testing
from aegis_replication.contrib import client_for
from aegis_replication.contrib.django import client
from aegis_replication.errors import Unusable

pytestmark = pytest.mark.usefixtures("django_project")

RUNNERS = ("django.test.runner", "django.core.management.commands.test")


@pytest.fixture
def own_command(monkeypatch):
    """Make the process look like `python -m shop test`."""
    monkeypatch.setattr(sys, "argv", ["/lib/shop/__main__.py", "test"])
    for name in (*RUNNERS, "django.core.management.commands.testserver"):
        monkeypatch.delitem(sys.modules, name, raising=False)


@pytest.mark.usefixtures("own_command")
@pytest.mark.parametrize("setting", [None, "memory://", "directory"])
def test_own_command_named_test_is_refused(setting, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTEST_VERSION")
    own = {"AEGIS_TEST_LOCATION": tmp_path / "tests" if setting == "directory" else setting} if setting else {}

    with override_settings(AEGIS_LOCATION=tmp_path, **own), pytest.raises(ImproperlyConfigured, match="isn't Django's"):
        client()


@pytest.mark.usefixtures("own_command")
@pytest.mark.parametrize("sign", [*RUNNERS, "pytest"])
def test_command_named_test_that_has_a_runner_gets_the_tests_database(sign, tmp_path, monkeypatch):
    if sign != "pytest":
        monkeypatch.setitem(sys.modules, sign, Mock())
        monkeypatch.delenv("PYTEST_VERSION")

    with override_settings(AEGIS_LOCATION=tmp_path):
        assert client() is client_for("memory://")


@pytest.mark.usefixtures("own_command")
def test_module_that_djangos_command_line_loads_gets_the_tests_database(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTEST_VERSION")
    clients = []
    monkeypatch.setattr(django, "setup", lambda: clients.append(client()))
    monkeypatch.setattr(ManagementUtility, "fetch_command", Mock())

    with override_settings(AEGIS_LOCATION=tmp_path):
        execute_from_command_line()

        monkeypatch.setitem(sys.modules, RUNNERS[1], Mock())
        assert clients == [client_for("memory://")]


@pytest.mark.usefixtures("own_command")
def test_module_that_an_own_command_named_test_loads_is_refused(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTEST_VERSION")
    monkeypatch.setattr(apps, "ready", False)

    with override_settings(AEGIS_LOCATION=tmp_path), pytest.raises(ImproperlyConfigured, match="writes would be lost"):
        client()


def test_connection_to_a_test_database_closes_an_earlier_client_for_the_real_data(tmp_path, monkeypatch):
    with override_settings(AEGIS_LOCATION=tmp_path):
        with monkeypatch.context() as before_tests:
            before_tests.delenv("PYTEST_VERSION")
            early = client()

        connection_created.send(sender=object, connection=Mock())

        with pytest.raises(Unusable):
            early.count()


def test_pytest_closes_an_earlier_client_for_the_real_data(tmp_path, monkeypatch):
    with override_settings(AEGIS_LOCATION=tmp_path):
        with monkeypatch.context() as before_pytest:
            before_pytest.delenv("PYTEST_VERSION")
            early = client()

        testing.pytest_configure(Mock())

        with pytest.raises(Unusable):
            early.count()


def test_pytest_starts_with_another_site_of_the_real_database_but_no_client_reaches_it(tmp_path, monkeypatch):
    with override_settings(AEGIS_LOCATION=f"{tmp_path}?site=a", AEGIS_TEST_LOCATION=f"{tmp_path}?site=b"):
        with monkeypatch.context() as before_pytest:
            before_pytest.delenv("PYTEST_VERSION")
            early = client()

        testing.pytest_configure(Mock())

        with pytest.raises(Unusable):
            early.count()
        with pytest.raises(ImproperlyConfigured, match="could change the real data"):
            client()
