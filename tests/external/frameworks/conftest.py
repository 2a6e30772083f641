"""Fixtures of `make test-frameworks`, and its summary of the upstream tests."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.projects import Project


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    """Return a copy of the applications in `shop`, whose location is the shared directory `data`."""
    shutil.copytree(Path(__file__).with_name("shop"), tmp_path, dirs_exist_ok=True)
    with closing(Project(tmp_path)) as project:
        project.environment["AEGIS_LOCATION"] = f"aegis://{tmp_path / 'data'}"
        yield project
        (tmp_path / "released").touch()  # after a failure, a worker may still wait in the task `hold`


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the counts of each run of upstream tests."""
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    for line in sorted(
        value for each in reports for name, value in getattr(each, "user_properties", ()) if name == "counts"
    ):
        terminalreporter.write_line(line)
