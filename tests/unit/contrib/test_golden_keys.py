"""The backends read the keys that their releases have stored, without and with a site's name."""

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest
from django.core.management import call_command
from django.test import override_settings
from django.utils import timezone

from aegis_replication.contrib import client_for, limits
from aegis_replication.contrib.django.sessions import SessionStore

CENTURY = 100 * 365 * 86400
LOCATIONS = {"contrib-1.json": "memory://", "contrib-site-1.json": "memory://?site=shop"}


@pytest.fixture(params=LOCATIONS)
def golden(request, django_project):
    """Store the keys of a golden file, and return its contents with the location that reads them."""
    found = json.loads((Path(__file__).parents[2] / "golden" / request.param).read_text(encoding="utf-8"))
    location = LOCATIONS.get(request.param, "memory://")
    for key, value in found["keys"].items():
        client_for(location).put(key, value)
    for key, value in found.get("queue_keys_in_hex", {}).items():
        client_for(location).put(bytes.fromhex(key), bytes.fromhex(value))
    with override_settings(AEGIS_TEST_LOCATION=location, SESSION_COOKIE_AGE=CENTURY):
        yield {**found, "location": location}


def test_stored_limits_keep_their_counts(golden):
    storage = limits.Storage(golden["location"])

    assert storage.get("ada") == 2
    assert storage.get_moving_window("ada", 9, CENTURY)[1] == 3
    assert storage.get_sliding_window("ada", CENTURY)[2] == 4


@pytest.mark.usefixtures("golden")
def test_stored_session_loads():
    assert SessionStore("a" * 32).load() == {"user": "ada"}


@pytest.mark.parametrize("golden", ["session-deadline-1.json"], indirect=True)
@pytest.mark.parametrize(("seconds_left", "data"), [(1, {"user": "ada"}), (0, {})])
def test_stored_session_ends_at_its_deadline(golden, monkeypatch, seconds_left, data):
    monkeypatch.setattr(timezone, "now", lambda: datetime.fromtimestamp(golden["deadline"] - seconds_left, UTC))

    assert SessionStore("a" * 32).load() == data


def test_stored_task_has_its_arguments_and_result(golden):
    result = pytest.importorskip("django.tasks").default_task_backend.get_result(golden["task"])

    assert (result.task.name, result.args, result.kwargs, result.return_value) == ("add", [1], {"right": 2}, 3)


@pytest.mark.parametrize("golden", ["contrib-site-1.json"], indirect=True)
def test_stored_waiting_task_runs(golden):
    backend = pytest.importorskip("django.tasks").default_task_backend

    call_command("aegis_worker", batch=True, verbosity=0)

    assert backend.get_result(golden["waiting_task"]).return_value == 5
