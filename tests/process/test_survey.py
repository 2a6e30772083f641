"""benchmarks/survey.py runs, and notices a wrong result."""

import sqlite3
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

pytestmark = pytest.mark.linux

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
PACKAGES = {  # that each subject needs
    "sql": [],
    "requests": ["pydantic"],
    "orm": ["pydantic", "alembic"],
    "transactions": [],
    "files": [],
    "operations": [],
    "keys": ["grpc"],
    "command_line": [],
    "libraries": ["pycrdt", "uhashring"],
}


def survey(*words: str) -> list[str]:
    """Run the survey, and return its lines."""
    ended = subprocess.run([sys.executable, BENCHMARKS / "survey.py", *words], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout.splitlines()


@pytest.mark.long
@pytest.mark.skipif(sqlite3.sqlite_version_info < (3, 37), reason="its engines need SQLite 3.37")
@pytest.mark.parametrize("subject", PACKAGES)
def test_each_row_has_the_results_of_its_baseline(subject: str) -> None:
    for package in PACKAGES[subject]:
        pytest.importorskip(package)

    _, _, *lines = survey(subject, "--scale", "0.02", "--rounds", "1")

    assert len(lines) == len(survey(subject, "--list")) > 0


def test_feature_with_another_result_than_its_baseline_is_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(BENCHMARKS)
    from helpers.survey.rows import Subject, WrongResult
    from helpers.survey.timing import compare

    subject = Subject("numbers")

    @subject.row("Sort", beside="a list")
    def sort(setup, size, random):
        yield lambda: [2, 1], lambda: [1, 2]

    with pytest.raises(WrongResult, match=r"\[2, 1\] instead of \[1, 2\]"):
        compare(subject.rows[0], None, 1, Random(1), rounds=1)
