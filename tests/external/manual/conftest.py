"""Fixtures of `make test-manual`, which runs the services that the manual's pages show."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.projects import Project


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with closing(Project(tmp_path)) as project:
        yield project
