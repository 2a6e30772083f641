"""Run Django's tests on our backends: `python run_django.py SOURCES LOCATION sessions|tasks`."""

import importlib
import os
import signal
import sys
import unittest
from types import SimpleNamespace

import django
import verdict
from django.conf import settings
from django.core.management import CommandError, call_command
from django.test import SimpleTestCase, override_settings
from django.test.utils import iter_test_cases, setup_test_environment

from aegis_replication.contrib import client_for
from aegis_replication.contrib.django import client

load = unittest.defaultTestLoader


def session_tests() -> list[unittest.TestSuite]:
    """Return the tests of all engines, with and without time zones, and those of the middleware."""
    from sessions_tests import tests

    from aegis_replication.contrib.django.sessions import SessionStore

    def stored(session_key):
        assert SessionStore().exists(session_key)
        return SimpleNamespace(get_decoded=SessionStore(session_key).load)

    # Two tests of the middleware name the database engine and its model. The database has no tables, so any other use
    # of them fails.
    tests.DatabaseSession = SessionStore
    tests.Session = SimpleNamespace(objects=SimpleNamespace(get=stored))
    classes = [tests.SessionMiddlewareTests]
    for name, use_tz in ("SessionTests", False), ("SessionWithTimeZoneTests", True):
        members = {"backend": SessionStore, "__module__": tests.__name__}
        classes.append(override_settings(USE_TZ=use_tz)(type(name, (tests.SessionTestsMixin, SimpleTestCase), members)))
    return [load.loadTestsFromTestCase(each) for each in classes]


def task_tests() -> list[unittest.TestSuite]:
    """Return the tests of tasks. They name Django's two backends, so thin subclasses of ours take those names."""
    from django.tasks.backends import dummy, immediate

    from aegis_replication.contrib.django.management.commands.aegis_worker import Command
    from aegis_replication.contrib.django.tasks import Backend

    enqueued: list[str] = []

    class WithoutWorker(Backend):
        """Our backend, with the dummy backend's two means of inspection."""

        def enqueue(self, task, args, kwargs):
            result = super().enqueue(task, args, kwargs)
            enqueued.append(result.id)
            return result

        @property
        def results(self):
            return [self.get_result(each) for each in enqueued if self._read(each)[0]]

        def clear(self):
            empty_database()

    class WithWorker(Backend):
        """Our backend, which runs the real worker after each `enqueue`, and returns the stored result."""

        def enqueue(self, task, args, kwargs):
            result = super().enqueue(task, args, kwargs)
            try:  # not by the command's name, because one test hides all applications
                call_command(Command(), backend=self.alias, queue_name=task.queue_name, batch=True, verbosity=0)
            except CommandError as error:
                if error.returncode == 128 + signal.SIGINT:  # how a command reports KeyboardInterrupt
                    raise KeyboardInterrupt from error
                raise
            result.refresh()
            return result

    dummy.DummyBackend, immediate.ImmediateBackend = WithoutWorker, WithWorker
    modules = "tasks.test_tasks", "tasks.test_dummy_backend", "tasks.test_immediate_backend"
    return [load.loadTestsFromModule(importlib.import_module(name)) for name in modules]


def empty_database() -> None:
    """Delete all sessions and tasks."""
    client().delete_range(start="")


class Outcomes(unittest.TestResult):
    """Gives each test an empty database, and records which tests have passed."""

    def __init__(self) -> None:
        super().__init__()
        self.passed: list[str] = []

    def startTest(self, test: unittest.TestCase) -> None:
        super().startTest(test)
        empty_database()

    def addSuccess(self, test: unittest.TestCase) -> None:
        self.passed.append(test.id())

    def by_name(self) -> dict[str, str]:
        """Return the problem of each test, or "" if it has passed."""
        problems = [*self.errors, *self.failures, *self.expectedFailures]
        problems += [(test, f"was skipped, but isn't listed as inapplicable: {why}") for test, why in self.skipped]
        return dict.fromkeys(self.passed, "") | {test.id(): problem for test, problem in problems}


def main(sources: str, location: str, suite: str) -> int:
    """Run all tests of `suite` that apply, and return the exit code."""
    sys.path.insert(0, os.path.join(sources, "tests"))
    settings.configure(
        SECRET_KEY="for tests",
        USE_TZ=False,  # as in Django's own settings for tests
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["django.contrib.sessions", "sessions_tests", "aegis_replication.contrib.django"],
        SESSION_ENGINE="aegis_replication.contrib.django.sessions",
        AEGIS_TEST_LOCATION=location,
    )
    django.setup()
    setup_test_environment()
    assert client() is client_for(location)
    package, find = {"sessions": ("sessions_tests", session_tests), "tasks": ("tasks", task_tests)}[suite]
    tests = list(iter_test_cases(find()))
    names, outcomes = [test.id() for test in tests], Outcomes()
    unittest.TestSuite(test for test in tests if verdict.applies(test.id())).run(outcomes)
    return verdict.report(package, names, outcomes.by_name())


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
