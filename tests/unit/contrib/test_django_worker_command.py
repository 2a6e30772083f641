"""Tests of the command `aegis_worker` that need no tasks, and so also run on Django 5.2."""

import pytest
from django.core.management import CommandError, call_command


def test_worker_says_that_it_needs_django_6(django_project, monkeypatch):
    monkeypatch.setattr("django.VERSION", (5, 2, 0, "final", 0))

    with pytest.raises(CommandError, match="tasks need Django 6"):
        call_command("aegis_worker")
