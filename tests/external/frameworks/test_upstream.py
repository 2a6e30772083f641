"""The backends pass the frameworks' own tests. upstream/verdict.py lists those that don't apply."""

import shlex
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

from aegis_replication._tools.harness.processes import LocalProcesses
from tests.external.frameworks.serving import needs_tasks
from tests.external.frameworks.upstream import verdict
from tests.support.projects import Project
from tests.support.waiting import start_all

RUNNERS = Path(__file__).with_name("upstream")
SOURCES = Path(__file__).parents[3] / "build" / "upstream"

Run = Callable[..., None]


@pytest.fixture(params=["shared directory", "three nodes"])
def run(request: pytest.FixtureRequest, project: Project) -> Iterator[Run]:
    """Return a function that runs a package's tests on a location, and fails unless they pass."""

    def run(package: str, *suite: str) -> None:
        sources = SOURCES / f"{package}-{version(package)}"
        assert sources.exists(), "run `make install-frameworks` first"
        words = ["python", str(RUNNERS / f"run_{package}.py"), str(sources), location, *suite]
        done = project.run(shlex.join(words))
        counts = done.stdout.strip().rpartition("\n")[2]
        request.node.user_properties.append(
            ("counts", f"{' '.join([sources.name, *suite])}, {request.param}: {counts}")
        )
        assert done.returncode == 0, done.stdout

    location = project.environment["AEGIS_LOCATION"]
    with LocalProcesses(project.directory / "cluster") as cluster:
        if request.param == "three nodes":
            start_all(cluster)
            location = cluster.url
        yield run


@pytest.mark.timeout(900)  # a wrong storage fails only after the run with the slowest clock
def test_the_storage_passes_the_tests_of_limits(run: Run) -> None:
    run("limits")


def test_the_session_engine_passes_the_tests_of_django(run: Run) -> None:
    run("django", "sessions")


@needs_tasks
def test_the_task_backend_passes_the_tests_of_django(run: Run) -> None:
    run("django", "tasks")


@pytest.mark.parametrize(
    ("names", "outcomes", "code"),
    [
        pytest.param(["p.listed", "p.other"], {"p.other": ""}, 0, id="passed"),
        pytest.param(["p.listed", "p.a", "p.b"], {"p.a": "", "p.b": "was skipped"}, 1, id="skipped"),
        pytest.param(["p.listed", "p.a", "p.b"], {"p.a": ""}, 1, id="not run"),
        pytest.param(["p.listed_no_more"], {"p.listed_no_more": ""}, 1, id="listed but gone"),
        pytest.param(["p.listed"], {}, 1, id="none left"),
    ],
)
def test_a_run_passes_only_if_each_test_has_passed_or_is_listed(
    monkeypatch: pytest.MonkeyPatch, names: list[str], outcomes: dict[str, str], code: int
) -> None:
    monkeypatch.setattr(verdict, "INAPPLICABLE", {"p.listed": "a reason"})

    assert verdict.report("p", names, outcomes) == code
