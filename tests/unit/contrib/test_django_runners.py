"""Programs that start tests in their own way, or only seem to."""

import sys
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from aegis_replication import testing
from aegis_replication.contrib import client_for
from aegis_replication.contrib.django import _settings, client
from aegis_replication.errors import Unusable

pytestmark = pytest.mark.usefixtures("django_project")


@pytest.mark.parametrize("sign", ["setting", "command", "loading", "pytest", None])
def test_command_named_test_is_refused_unless_it_is_known_to_run_tests(sign, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["/lib/shop/__main__.py", "test"])
    monkeypatch.setattr(_settings.apps, "ready", sign != "loading")
    for name in "test", "testserver":
        monkeypatch.delitem(sys.modules, f"django.core.management.commands.{name}", raising=False)
    if sign == "command":
        monkeypatch.setitem(sys.modules, "django.core.management.commands.test", Mock())
    if sign != "pytest":
        monkeypatch.delenv("PYTEST_VERSION")

    with override_settings(
        AEGIS_LOCATION=tmp_path, **({"AEGIS_TEST_LOCATION": "memory://"} if sign == "setting" else {})
    ):
        if sign:
            assert client() is client_for("memory://")
        else:
            with pytest.raises(ImproperlyConfigured, match="this one isn't Django's"):
                client()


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
