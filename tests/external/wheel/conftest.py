"""Fixtures of `make dist`, which run the wheel of dist/ in a new environment outside the checkout."""

import re
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.projects import Project

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="session")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment that has only the wheel, with the extras that the README installs."""
    wheels = list(ROOT.glob("dist/*.whl"))
    assert len(wheels) == 1, "dist/ must hold one wheel: run `make dist`"
    [extras] = re.findall(r"pip install '\.(\[.*\])'", (ROOT / "README.md").read_text(encoding="utf-8"))
    folder = tmp_path_factory.mktemp("environment")
    python, constraints = folder / "bin" / "python", folder / "constraints.txt"
    venv.create(folder, symlinks=True)
    # The wheel chooses the packages, and the lock their versions. With its hashes, pip would demand one for the wheel.
    lock = (ROOT / "requirements/dev.txt").read_text(encoding="utf-8")
    constraints.write_text("\n".join(re.findall(r"^(\w.*) \\$", lock, re.MULTILINE)))
    install = [sys.executable, "-m", "pip", "--python", python, "install", "--disable-pip-version-check"]
    subprocess.run([*install, "--no-compile", "--constraint", constraints, f"{wheels[0]}{extras}"], check=True)
    return python


@pytest.fixture
def project(tmp_path: Path, python: Path) -> Iterator[Project]:
    with closing(Project(tmp_path, python)) as project:
        yield project
