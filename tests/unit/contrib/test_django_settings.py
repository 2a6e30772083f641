"""Tests of the settings of the Django application, and of their checks."""

import os
import sys
import unittest

import django
import pytest
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import SystemCheckError
from django.test import override_settings
from django.test.runner import DiscoverRunner
from django.test.utils import setup_test_environment, teardown_test_environment

from aegis_replication.contrib import client_for
from aegis_replication.contrib.django import clear_test_data, client
from aegis_replication.contrib.django.sessions import SessionStore
from aegis_replication.errors import Unusable
from tests.support.free_ports import NOBODY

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
        (f"{__file__}?timeout=2", "E002"),
        ("memory://?site=shop", "W002"),
    ],
    ids=["valid", "missing", "no-scheme", "file", "relative", "memory", "file-with-parameter", "memory-with-site"],
)
def test_check_reports_a_wrong_location(location, found):
    with override_settings(AEGIS_LOCATION=location, TASKS={}):
        assert [each.id for each in checks.run_checks()] == ([f"aegis.{found}"] if found else [])


@pytest.mark.usefixtures("outside_pytest")
def test_clear_test_data_refuses_the_real_database():
    with override_settings(AEGIS_LOCATION="memory://"), pytest.raises(ImproperlyConfigured, match="real data"):
        clear_test_data()


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize("below", ["", "lib/shop"])
def test_check_warns_of_a_directory_that_this_user_cannot_write(tmp_path, monkeypatch, below):
    monkeypatch.setattr(os, "access", lambda path, _: path != tmp_path)  # root may write everywhere

    with override_settings(AEGIS_LOCATION=tmp_path / below, TASKS={}):
        assert [each.id for each in checks.run_checks()] == ["aegis.W003"]


def test_check_warns_that_tasks_need_django_6(monkeypatch):
    monkeypatch.setattr(django, "VERSION", (5, 2, 0, "final", 0))

    assert [each.id for each in checks.run_checks()] == ["aegis.W004"]


def start_tests(request):
    """Do what Django's test runner does before the first test."""
    setup_test_environment()
    request.addfinalizer(teardown_test_environment)
    DiscoverRunner(verbosity=0).run_checks([])


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize("is_cluster", [False, True])
@pytest.mark.parametrize("hand_out", [lambda _: client(), lambda url: client_for(f"{url}?timeout=2")])
@pytest.mark.parametrize(
    "begin",
    [lambda: DiscoverRunner(verbosity=0).run_checks([]), client, lambda: apps.get_app_config("aegis").ready()],
    ids=["checks", "first-client", "setup"],
)
def test_real_client_from_before_the_tests_is_closed(tmp_path, request, caplog, hand_out, begin, is_cluster):
    url = f"aegis://{NOBODY if is_cluster else tmp_path / 'data'}"
    with override_settings(AEGIS_LOCATION=url):
        early = hand_out(url)
        carts = early.collection("carts/", int)
        setup_test_environment()
        request.addfinalizer(teardown_test_environment)

        begin()

        for each in (carts, early.collection("orders/", int)):
            with pytest.raises(Unusable):
                each.put("ada", 1)
        assert hand_out(url) is client_for("memory://")
    assert caplog.text.count("could change the real data") == 1
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("site", ["", "?site=production"])
def test_running_tests_get_their_own_database_in_place_of_the_real_one(tmp_path, site):
    with override_settings(AEGIS_LOCATION=f"{tmp_path}{site}"):
        assert client_for(tmp_path) is client_for(f"{tmp_path}?timeout=2") is client_for("memory://")
        assert client_for(tmp_path / "other") is not client()


@pytest.mark.parametrize("site", ["", "?site=production"])
def test_tests_at_another_site_of_the_real_database_are_refused(tmp_path, request, site):
    with override_settings(AEGIS_LOCATION=f"{tmp_path}{site}", AEGIS_TEST_LOCATION=f"{tmp_path}?site=test"):
        with pytest.raises(SystemCheckError, match=r"aegis\.E005"):
            start_tests(request)
        with pytest.raises(ImproperlyConfigured, match="could change the real data"):  # for a runner without checks
            clear_test_data()


@pytest.mark.usefixtures("outside_pytest")
def test_process_that_has_only_checked_the_real_location_runs_tests(tmp_path, request):
    with override_settings(AEGIS_LOCATION=tmp_path):
        checks.run_checks()

        start_tests(request)

        assert client() is client_for("memory://")


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize("is_in_memory", [True, False])
def test_process_runs_tests_if_their_settings_name_the_location(tmp_path, request, is_in_memory):
    location = "memory://" if is_in_memory else tmp_path
    with override_settings(AEGIS_LOCATION=location, AEGIS_TEST_LOCATION=location):
        early = client()

        start_tests(request)

        assert client() is early


def test_clear_test_data_keeps_the_data_of_other_sites():
    (other := SessionStore()).create()
    with override_settings(AEGIS_TEST_LOCATION="memory://?site=test"):
        SessionStore().create()

        clear_test_data()

    assert (other.exists(other.session_key), client().count()) == (True, 1)


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize("is_allowed", [False, True])
@pytest.mark.parametrize("argv", [["python -m unittest"], ["manage.py", "testserver"]])
def test_other_runners_get_the_real_data_only_if_it_is_allowed(argv, is_allowed, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", argv)

    with override_settings(AEGIS_LOCATION=tmp_path, AEGIS_TEST_LOCATION=tmp_path if is_allowed else "memory://"):
        assert client() is client_for(tmp_path)
        assert (client() is client_for("memory://")) != is_allowed


@pytest.mark.usefixtures("outside_pytest")
@pytest.mark.parametrize("imported", [unittest, unittest.TestCase, unittest.main])
def test_script_that_imports_unittest_is_refused_the_real_data_unless_it_is_allowed(imported, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["runtests.py"])
    monkeypatch.setattr(sys.modules["__main__"], "any_name", imported, raising=False)

    with override_settings(AEGIS_LOCATION=tmp_path), pytest.raises(ImproperlyConfigured, match="imports unittest"):
        client()
    with override_settings(AEGIS_LOCATION=tmp_path, AEGIS_TEST_LOCATION=tmp_path):
        assert client() is not client_for("memory://")
