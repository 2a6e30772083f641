"""The pytest plugin of `make test-costs`, which measures the CPU time of each test and updates costs.txt."""

import ast
import re
import resource
import statistics
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from tests.budget.selection import Cost, file_of, function_of, read_costs, write_costs
from tests.process.copies import ORIGINAL

# Costs are scaled to a machine on which `calibrate` takes this long, so that any machine can record them.
CALIBRATION_MS = 0.33
_SAMPLE = ast.parse("total = sum(each.size * 2 for each in items if each.name != 'a')\n" * 3)
_STARTED = pytest.StashKey[float]()

_reports: list[pytest.TestReport] = []


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its ended children, including the forked nodes."""
    return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) + ORIGINAL.cpu_seconds


def calibrate() -> float:
    """Return the CPU time of a fixed piece of pure Python, in seconds."""
    started = time.thread_time()
    ast.unparse(_SAMPLE)
    return time.thread_time() - started


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Begin a measurement."""
    item.stash[_STARTED] = cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Add the measurement to a test's last report, which pytest-xdist sends to the controller."""
    report = yield
    if report.when == "teardown":
        report.cpu_seconds = cpu_seconds() - item.stash.get(_STARTED, cpu_seconds())
        report.calibration_seconds = min(calibrate(), calibrate())
        report.is_promise = item.get_closest_marker("promise") is not None
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Keep a measurement."""
    if report.when == "teardown":
        _reports.append(report)


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Update the costs of the tests that have run, and drop those of tests that no longer exist."""
    if hasattr(session.config, "workerinput") or not _reports:
        return
    ms_per_second = CALIBRATION_MS / statistics.median(report.calibration_seconds for report in _reports)
    by_function = defaultdict(list)
    for report in _reports:
        by_function[function_of(report.nodeid)].append(report)
    measured = {
        test: Cost(
            round(sum(each.cpu_seconds for each in reports) * ms_per_second), len(reports), reports[0].is_promise
        )
        for test, reports in by_function.items()
    }
    write_costs(merge(existing(read_costs(), session.config.rootpath), measured))


def existing(costs: dict[str, Cost], root: Path) -> dict[str, Cost]:
    """Return the costs of the tests that their files still name."""
    found = {
        f"{file}::{name}"
        for file in set(map(file_of, costs))
        if (root / file).exists()
        for name in re.findall(r"\btest_\w+", (root / file).read_text(encoding="utf-8"))
    }
    return {test: cost for test, cost in costs.items() if test in found}


def merge(recorded: dict[str, Cost], measured: dict[str, Cost]) -> dict[str, Cost]:
    """Return the new costs. A time that differs only by noise keeps its recorded value, so that diffs stay small."""
    merged = dict(recorded)
    for test, new in measured.items():
        old_ms = recorded.get(test, new).ms
        merged[test] = new._replace(ms=old_ms) if abs(new.ms - old_ms) <= 3 + old_ms / 3 else new
    return merged
