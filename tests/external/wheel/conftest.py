"""Fixtures of `make dist`, which run the wheel of dist/ in a new environment outside the checkout."""

import re
import subprocess
import sys
import tomllib
import venv
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.projects import Project

ROOT = Path(__file__).parents[3]
UV = ROOT / "build/lock-venv/bin/uv"


@pytest.fixture(scope="session", params=["locked", "oldest"])
def python(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The interpreter of an environment that has only the wheel, with the extras that the README installs.

    The wheel's dependencies have the versions of the lock, or the oldest admitted ones that have a wheel.
    """
    wheels = list(ROOT.glob("dist/*.whl"))
    assert len(wheels) == 1, "dist/ must hold one wheel: run `make dist`"
    [extras] = re.findall(r"pip install '\.\[(.*)\]'", (ROOT / "README.md").read_text(encoding="utf-8"))
    folder = tmp_path_factory.mktemp("environment")
    python, constraints = folder / "bin" / "python", folder / "constraints.txt"
    venv.create(folder, symlinks=True)
    # The wheel chooses the packages, and the lock their versions. With its hashes, pip would demand one for the wheel.
    pins = re.findall(r"^(\w.*) \\$", (ROOT / "requirements/dev.txt").read_text(encoding="utf-8"), re.MULTILINE)
    if request.param == "locked":
        install = [sys.executable, "-m", "pip", "--python", python, "install", "--disable-pip-version-check"]
    else:
        direct = requirements_of(extras.split(","))
        pins = [pin for pin in pins if not any(each.startswith(f"{pin.partition('==')[0]}>=") for each in direct)]
        install = [
            UV,
            "pip",
            "install",
            "--python",
            python,
            "--resolution=lowest-direct",
            "--only-binary=:all:",
            *direct,
        ]
    constraints.write_text("\n".join(pins))
    subprocess.run([*install, "--no-compile", "--constraint", constraints, f"{wheels[0]}[{extras}]"], check=True)
    return python


@pytest.fixture
def project(tmp_path: Path, python: Path) -> Iterator[Project]:
    with closing(Project(tmp_path, python)) as project:
        yield project


def requirements_of(extras: list[str]) -> list[str]:
    """Return the requirements that pyproject.toml states for the package with these extras."""
    package = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return [*package["dependencies"], *(each for extra in extras for each in package["optional-dependencies"][extra])]
