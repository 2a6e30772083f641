"""Fixtures and hooks for all tests, and the scheduling of tests across pytest-xdist workers."""

import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.entropy import deterministic_PRNG
from xdist.scheduler import LoadScopeScheduling

from aegis_replication._server import assembly
from aegis_replication.storage.directory import DirectoryStorage
from tests.budget import selection
from tests.support import disk_extra, old_sqlite, steady_time, variants, virtual_time, windows

# Time is never a test's verdict, and every run draws the same examples. `make laws` draws many more, and new ones.
settings.register_profile(
    "aegis",
    deadline=None,
    print_blob=True,
    max_examples=25,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("aegis")
# At its first use, hypothesis creates a generator and warns unless the garbage collector knows an object that holds it.
# The collector doesn't list the objects that gc.freeze() has taken, so that use must come before the first freeze.
with deterministic_PRNG():
    pass

steady_time.install()
disk_extra.install()
old_sqlite.install()

# A shell's background job ignores SIGINT, and nohup ignores SIGHUP. Tests send both, to this process and to children,
# which would inherit that. A handler isn't inherited, and one that does nothing keeps nohup's promise.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda number, frame: None)

# With Python's own thresholds a process spends much of its time on visits to objects that are still in use.
gc.set_threshold(50_000, 10, 10)

# Folders whose files take long. They begin first, so that no worker is left alone with one of them at the end.
_SLOW = ("process", "application", "lifecycle", "aging", "simulation", "properties", "index_versions", "class_versions")
FIRST = tuple(f"tests/{each}/" for each in ("external/windows", *_SLOW))

SMALL_SEGMENT_BYTES = 2 * 1024 * 1024


@pytest.fixture
def quick_bootstrap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a sole new voter from listening for seconds for calls from an earlier cluster."""
    monkeypatch.setattr(assembly, "called_within", lambda address: 0.0)


@pytest.fixture
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give small log segments to nodes in this process and to those of `cluster_of`.

    A new node fills three segments with zeros, which dominates the cost of a test that writes little.
    """
    monkeypatch.setitem(DirectoryStorage.open.__kwdefaults__, "segment_bytes", SMALL_SEGMENT_BYTES)
    monkeypatch.setenv("TEST_SEGMENT_BYTES", str(SMALL_SEGMENT_BYTES))


@pytest.fixture
def eager_gaps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disk stores in this process remember and skip even short runs of deleted keys."""
    disk_extra.skip_without_rocksdict()
    monkeypatch.setattr("aegis_replication.storage._disk_store.rocks_scans._STEPS_MAX", 2)
    monkeypatch.setattr("aegis_replication.storage._disk_store.rocks_scans._SURVEY_BYTES", 1000)


@pytest.fixture(scope="module", autouse=True)
def frozen_survivors() -> Iterator[None]:
    """After each file, exempt the surviving objects from garbage collection, so that later collections stay cheap."""
    yield
    gc.collect()
    gc.freeze()


class InGroups(LoadScopeScheduling):  # type: ignore[misc]
    """Assigns whole files to free workers, so that the tests of a file share their fixtures.

    Files that start real processes form two groups, so that only two such tests run at once: each starts at least three
    nodes. pytest-xdist's own groups have no effect with pytest 9.2.
    """

    def __init__(self, config: pytest.Config, log: Any) -> None:
        super().__init__(config, log)
        self._files: dict[str, int] = {}  # with real processes, numbered

    def _split_scope(self, nodeid: str) -> str:
        """Return the name of a test's group."""
        file = nodeid.partition("::")[0]
        if file.startswith(("tests/process/", "tests/external/windows/")):
            return f"tests/process/{self._files.setdefault(file, len(self._files)) % 2}"
        # These two files run many of the same seeds, whose reports tools/find_mutants.py caches.
        return file.replace("simulation/test_smoke_seeds.py", "simulation/test_mutants.py")

    def _assign_work_unit(self, node: Any) -> None:
        """Give `node` the next group: those of FIRST in that order, then the one with the most tests."""
        urgent = next((group for folder in FIRST for group in self.workqueue if group.startswith(folder)), None)
        if urgent is not None:
            self.workqueue.move_to_end(urgent, last=False)
        # After each test, pytest-xdist counts the pending tests of all groups that the worker has ever been given.
        assigned = self.assigned_work.get(node, {})
        for group in [group for group, tests in assigned.items() if all(tests.values())]:
            del assigned[group]
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> InGroups | None:
    """Return the scheduler for `--dist loadgroup`."""
    return InGroups(config, log) if config.getvalue("dist") == "loadgroup" else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Let one worker at a time import a test file: the first compiles it, and the others find its bytecode.

    Every second worker goes through the folders backwards. Otherwise all would wait for the same file, on one core.
    """
    if isinstance(collector, pytest.Directory) and _collects_backwards(collector.config):
        report = yield
        report.result.reverse()
        return report
    if not isinstance(collector, pytest.Module) or sys.dont_write_bytecode or sys.platform == "win32":
        return (yield)
    import fcntl

    with collector.path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def _collects_backwards(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput") and int(config.workerinput["workerid"].removeprefix("gw")) % 2 == 1


@pytest.hookimpl(specname="pytest_collection_modifyitems", tryfirst=True)
def pytest_sort_files(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Put the files in the same order in all workers, as pytest-xdist requires."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.parts)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option of `make test`."""
    parser.addoption("--quick", action="store_true", help="collect only the tests that are neither long nor deferred")


@pytest.hookimpl(specname="pytest_pycollect_makeitem", tryfirst=True)
def pytest_skip_slow_function(collector: pytest.Collector, name: str, obj: object) -> list[pytest.Item] | None:
    """With `--quick`, make no tests of a long or deferred function. `-m` would deselect them only after that work."""
    if name.startswith("test_") and collector.config.getoption("quick"):
        is_long = any(mark.name == "long" for mark in getattr(obj, "pytestmark", ()))
        if is_long or f"{collector.nodeid}::{name}" in selection.deferred():
            return []
    return None


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, name: str) -> Generator[None, Any, Any]:
    """Apply `variants.quick` and the budget while all variants of a test are together, before any is deselected.

    Further variants get the mark `extended`, but each test keeps one, and the tests of released data keep all.
    """
    made = yield
    if isinstance(made, list) and made and isinstance(made[0], pytest.Function):
        variants.mark_others_long(made)
        further = [test for test in made if test.get_closest_marker("variant")]
        if not made[0].nodeid.startswith("tests/golden/"):
            for test in further[1:] if further == made else further:
                test.add_marker(pytest.mark.extended)
        for test in made:
            if selection.is_extended(test.nodeid):
                test.add_marker(pytest.mark.extended)
        if collector.config.getoption("quick"):
            return [test for test in made if not test.get_closest_marker("long")]
        if f"{collector.nodeid}::{name}" in selection.deferred():
            for test in made:
                test.add_marker(pytest.mark.deferred)
    return made


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skip the tests that need another system: those that are marked `linux` or `posix`, or run over gRPC."""
    if sys.platform == "linux":
        return
    for item in items:
        parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
        if item.get_closest_marker("linux") or "grpc" in [each for each in parameters if isinstance(each, str)]:
            item.add_marker(pytest.mark.skip(reason="needs Linux"))
        elif sys.platform == "win32" and (marker := item.get_closest_marker("posix")):
            item.add_marker(pytest.mark.skip(reason=marker.args[0]))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the folders of tests/external, and on Windows what tests/support/windows.py lists.

    pytest doesn't ask about a path that is named. Windows has what the tests of tests/external/windows need.
    """
    path, is_windows = collection_path.relative_to(config.rootpath), sys.platform == "win32"
    if path.parent == Path("tests/external"):
        return not (is_windows and path.name == "windows") or None
    return (is_windows and path.as_posix() in windows.LEFT_OUT) or None


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the runs in virtual time from the test's name and TEST_SEED, which a failure's report shows."""
    seed = os.environ.get("TEST_SEED", "0")
    virtual_time.ENTROPY.seed(f"{seed} {item.name}")
    item.add_report_section("setup", "seed", f"TEST_SEED={seed}")


def pytest_sessionstart() -> None:
    """Keep hypothesis from drawing the constants of imported modules, which differ with the tests that ran before."""
    if settings().derandomize:
        providers._get_local_constants = lambda: providers._local_constants


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """Keep the garbage collector away from modules and collected tests, which stay until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
