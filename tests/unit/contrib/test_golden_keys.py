"""The backends read the keys that their first release has stored."""

import json
from pathlib import Path

import pytest

from aegis_replication.contrib import client_for, limits
from aegis_replication.contrib.django.sessions import SessionStore

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "contrib-1.json").read_text(encoding="utf-8"))


@pytest.fixture(autouse=True)
def stored_keys(django_project):
    for key, value in GOLDEN["keys"].items():
        client_for("memory://").put(key, value)


def test_stored_limits_keep_their_counts():
    storage, century = limits.Storage("memory://"), 100 * 365 * 86400

    assert storage.get("ada") == 2
    assert storage.get_moving_window("ada", 9, century)[1] == 3
    assert storage.get_sliding_window("ada", century)[2] == 4


def test_stored_session_loads():
    assert SessionStore("a" * 32).load() == {"user": "ada"}


def test_stored_task_has_its_arguments_and_result():
    result = pytest.importorskip("django.tasks").default_task_backend.get_result(GOLDEN["task"])

    assert (result.task.name, result.args, result.kwargs, result.return_value) == ("add", [1], {"right": 2}, 3)
