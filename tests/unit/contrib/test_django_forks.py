"""A child that a task forks ends with that task, and stores no result."""

import importlib
import os

import pytest
from django.core.management import call_command

pytest.importorskip("django.tasks", reason="tasks need Django 6")


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(("error", "code"), [(None, 0), (SystemExit(3), 3), (ValueError(), 1)])
def test_forked_child_leaves_the_worker(django_project, monkeypatch, error, code):
    def fork(*_):
        if child := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        if error:
            raise error
        return None

    task = importlib.import_module("tests.support.django_tasks").add
    monkeypatch.setattr(type(task), "call", fork)
    result, parent, child_code = task.enqueue(1), os.getpid(), 99

    try:
        call_command("aegis_worker", batch=True, verbosity=0)
    except (SystemExit, ValueError) as ending:
        child_code = getattr(ending, "code", 1)
    finally:
        if os.getpid() != parent:
            os._exit(child_code)  # the child must never return into pytest

    result.refresh()
    assert result.return_value == code
