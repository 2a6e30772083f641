"""Programs that start tests in their own way, or only seem to."""

import sys
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from aegis_replication import testing
from aegis_replication.contrib.django import _settings, client
from aegis_replication.errors import Unusable

pytestmark = pytest.mark.usefixtures("django_project")


@pytest.mark.parametrize(
    ("package", "settings", "count"),
    [("tool", {}, 1), ("tool", {"AEGIS_TEST_LOCATION": "memory://"}, 0), ("django", {}, 0), ("pytest", {}, 0)],
)
def test_only_an_unknown_command_named_test_is_warned(package, settings, count, tmp_path, monkeypatch, caplog):
    _settings._warn_of_memory.cache_clear()
    monkeypatch.setattr(sys, "argv", [f"/lib/{package}/__main__.py", "test"])
    if package != "pytest":
        monkeypatch.delenv("PYTEST_VERSION")

    with override_settings(AEGIS_LOCATION=tmp_path, **settings):
        assert client() is client()

    assert caplog.text.count("taken for Django's tests") == count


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
