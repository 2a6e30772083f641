"""The table of the upstream tests that don't apply, and the verdict on a run of the others."""

from collections.abc import Collection, Mapping

_NO_STORAGE = "tests the base class or the registry of limits with a stub, and calls no real storage"
_NO_PRIORITY = "gives a task a priority, which the backend declares as unsupported"
_EDITS_RESULT = "changes a result inside the dummy backend's list; a stored result changes only through a worker"
_HAS_RESULTS = "expects a backend without results"

INAPPLICABLE = {
    "tests.test_storage.TestBaseStorage": _NO_STORAGE,
    "tests.test_storage.TestStorageErrors": _NO_STORAGE,
    "tests.aio.test_storage.TestBaseStorage": _NO_STORAGE,
    "tests.aio.test_storage.TestStorageErrors": _NO_STORAGE,
    "tasks.test_tasks.TaskTestCase.test_using_priority": _NO_PRIORITY,
    "tasks.test_tasks.TaskTestCase.test_chained_using": _NO_PRIORITY,
    "tasks.test_tasks.TaskTestCase.test_invalid_priority": _NO_PRIORITY,
    "tasks.test_dummy_backend.DummyBackendTestCase.test_refresh_result": _EDITS_RESULT,
    "tasks.test_dummy_backend.DummyBackendTestCase.test_refresh_result_async": _EDITS_RESULT,
    "tasks.test_immediate_backend.ImmediateBackendTestCase.test_cannot_get_result": _HAS_RESULTS,
    "tasks.test_immediate_backend.ImmediateBackendTestCase.test_cannot_refresh_result": _HAS_RESULTS,
    "tasks.test_immediate_backend.ImmediateBackendTestCase.test_cannot_pass_run_after": (
        "expects a backend without run_after"
    ),
}
"""The reason for each test or class. A test that shows a fault of a backend never belongs here."""


def applies(name: str) -> bool:
    """Return whether neither the test `name` nor its class is in the table."""
    return not any(_covers(entry, name) for entry in INAPPLICABLE)


def report(package: str, names: Collection[str], outcomes: Mapping[str, str], remark: str = "") -> int:
    """Print the problems and the counts of a run, and return its exit code.

    `names` are all tests that were found in `package`. `outcomes` has "" for each that passed, and else the problem.
    """
    problems = {name: outcomes.get(name, "didn't run") for name in names if applies(name)}
    passed = sum(not problem for problem in problems.values())
    problems = {name: problem for name, problem in {**outcomes, **problems}.items() if problem}
    for entry in INAPPLICABLE:
        if _covers(package, entry) and not any(_covers(entry, name) for name in names):
            problems[entry] = "is listed as inapplicable, but no longer exists"
    for name, problem in problems.items():
        print(f"{name}: {problem}")
    print(f"{passed} passed, {len(problems)} failed, {sum(not applies(name) for name in names)} don't apply{remark}")
    return int(bool(problems) or not passed)


def _covers(entry: str, name: str) -> bool:
    """Return whether `name` is `entry`, or lies within it."""
    return f"{name}.".startswith(f"{entry}.")
