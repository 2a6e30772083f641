"""Tests of the settings of the Django application, and of their checks."""

import sys

import pytest
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django.test.utils import setup_test_environment, teardown_test_environment

from aegis_replication.contrib import client_for
from aegis_replication.contrib.django import clear_test_data, client

pytestmark = pytest.mark.usefixtures("django_project")


@pytest.fixture
def outside_pytest(monkeypatch):
    """Hide that this process is pytest."""
    monkeypatch.delenv("PYTEST_VERSION")


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize(
    ("command", "is_test"),
    [
        ("./manage.py test --parallel", True),
        ("/usr/bin/django-admin test", True),
        ("manage.py loaddata test", False),
        ("import_orders.py test", False),
    ],
)
def test_only_a_run_of_tests_gets_the_database_in_memory(command, is_test, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", command.split())

    with override_settings(AEGIS_LOCATION=tmp_path):
        assert client() is client_for("memory://" if is_test else tmp_path)


def test_pytest_gets_the_database_in_memory(tmp_path):
    with override_settings(AEGIS_LOCATION=tmp_path):
        assert client() is client_for("memory://")


@pytest.mark.usefixtures("outside_pytest")
def test_any_runner_with_djangos_test_environment_gets_the_database_in_memory(tmp_path):
    setup_test_environment()
    try:
        with override_settings(AEGIS_LOCATION=tmp_path):
            assert client() is client_for("memory://")
    finally:
        teardown_test_environment()


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize(
    ("location", "found"),
    [
        ("aegis://n1,n2", None),
        (None, "E001"),
        ("n1:7480", "E001"),
        (f"{__file__}/data", "E002"),
        ("data", "W001"),
        ("memory://", "W002"),
    ],
    ids=["valid", "missing", "no-scheme", "file", "relative", "memory"],
)
def test_check_reports_a_wrong_location(location, found):
    with override_settings(AEGIS_LOCATION=location, TASKS={}):
        assert [each.id for each in checks.run_checks()] == ([f"aegis.{found}"] if found else [])


@pytest.mark.usefixtures("outside_pytest")
def test_clear_test_data_refuses_the_real_database():
    with override_settings(AEGIS_LOCATION="memory://"), pytest.raises(ImproperlyConfigured, match="real data"):
        clear_test_data()
