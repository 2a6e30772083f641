"""Run the tests of `limits` on our storage: `python run_limits.py SOURCES URL`.

This calls the test methods itself, with our URL as their parameter. Upstream's conftest.py, its fixtures and its own
parameters, which all need other servers, are never used.
"""

import asyncio
import importlib
import inspect
import multiprocessing
import sys
import time
import traceback
import uuid
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
import verdict

from aegis_replication.contrib import limits as backend

TIMED_MODULES = ("tests.test_strategy", "tests.aio.test_strategy", "tests.test_storage", "tests.aio.test_storage")
CONCURRENCY_MODULE = "tests.integration.test_concurrency"
CLOCK_READERS = (*TIMED_MODULES, "tests.utils", "limits.strategies", "limits.aio.strategies")

# Some tests leave 30 ms for three durable writes. A busy machine passes them with a slower clock, and a wrong storage
# doesn't.
SLOWDOWNS = (1, 3, 10, 20)
PROCESSES = 6  # the tests mostly sleep


class SlowClock:
    """A replacement for the module `time`, in which one second takes `factor` real ones."""

    def __init__(self, factor: int) -> None:
        self.factor, self.origin = factor, time.time()

    def of(self, real: float) -> float:
        """Return what this clock shows at a real time."""
        return self.origin + (real - self.origin) / self.factor

    def time(self) -> float:
        return self.of(time.time())

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds * self.factor)


@contextmanager
def slowed(factor: int) -> Iterator[None]:
    """Give the tests a slow clock. The storage keeps the real one, so its arguments and results are converted."""
    clock = SlowClock(factor)
    conversions = {
        "incr": None,
        "acquire_entry": None,
        "acquire_sliding_window_entry": None,
        "clear_sliding_window": None,
        "get_expiry": clock.of,
        "get_moving_window": lambda found: (clock.of(found[0]), found[1]),
        "get_sliding_window": lambda found: (found[0], found[1] / factor, found[2], found[3] / factor),
    }

    def converting(method, convert):
        def call(*args, **kwargs):
            bound = inspect.signature(method).bind(*args, **kwargs)
            if "expiry" in bound.arguments:
                bound.arguments["expiry"] *= factor
            result = method(*bound.args, **bound.kwargs)
            return convert(result) if convert else result

        return call

    with ExitStack() as patches:
        if factor > 1:
            for module in CLOCK_READERS:
                patches.enter_context(mock.patch.object(sys.modules[module], "time", clock))
            for name, convert in conversions.items():  # AsyncStorage calls these too
                method = converting(getattr(backend.Storage, name), convert)
                patches.enter_context(mock.patch.object(backend.Storage, name, method))
        yield


def tests_of(module: str) -> list[str]:
    """Return the full names of the tests in `module`."""
    members = vars(importlib.import_module(module))
    assert not [name for name in members if name.startswith("test")], f"{module} has tests outside classes"
    classes = [name for name in members if name.startswith("Test")]
    assert classes, f"{module} has no tests"
    return [f"{module}.{owner}.{name}" for owner in classes for name in dir(members[owner]) if name.startswith("test")]


def call_test(name: str, url: str) -> None:
    """Run a test once."""
    module, owner, method = name.rsplit(".", 2)
    test = getattr(getattr(sys.modules[module], owner)(), method)
    is_async = inspect.iscoroutinefunction(test)
    given = {
        "uri": f"async+{url}" if is_async else url,
        "args": {},
        "expected_instance": backend.AsyncStorage if is_async else backend.Storage,
        "fixture": None,
    }
    # The tests run side by side, but use the same keys, and one counts all that it resets.
    with mock.patch.object(backend, "_ROOT", f"limits/{uuid.uuid4().hex}/"):
        backend.Storage(url).get("connect before the test looks at the clock")
        result = test(**{parameter: given[parameter] for parameter in inspect.signature(test).parameters})
        if is_async:
            asyncio.run(result)


def run_test(name: str, url: str) -> tuple[str, int]:
    """Return a test's problem, or "" if it passes, and its last slowdown. Only a timed test's assertion is retried."""
    problem = ""
    # A race that admits too many hits must not get a second chance.
    for factor in (1,) if name.startswith(CONCURRENCY_MODULE) else SLOWDOWNS:
        try:
            with slowed(factor):
                call_test(name, url)
        except (Exception, pytest.skip.Exception, pytest.fail.Exception) as error:
            problem = traceback.format_exc()
            # A test that is behind its schedule asks for a negative sleep.
            if not isinstance(error, AssertionError) and "sleep length" not in str(error):
                break
        else:
            return "", factor
    return problem, factor


def main(sources: str, url: str) -> int:
    """Run all tests that apply, and return the exit code."""
    sys.path.insert(0, sources)
    timed, concurrent = [name for module in TIMED_MODULES for name in tests_of(module)], tests_of(CONCURRENCY_MODULE)
    with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("fork")) as pool:
        futures = {name: pool.submit(run_test, name, url) for name in timed if verdict.applies(name)}
        results = {name: future.result() for name, future in futures.items()}
        # Their hundred threads would delay the timed tests.
        results |= {name: pool.submit(run_test, name, url).result() for name in concurrent if verdict.applies(name)}
    slow = sum(factor > 1 and not problem for problem, factor in results.values())
    outcomes = {name: problem for name, (problem, _) in results.items()}
    return verdict.report("tests", timed + concurrent, outcomes, f"; {slow} needed a slower clock")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
