"""Each bold promise of docs/guarantees.md has a test that `make test` runs, with the marker `promise`."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
ADVICE = ("Leave them off", "give its replacement a new name")  # bold, but no promises
LAST_SECTION = "\n## Not guaranteed\n"


def promises() -> list[str]:
    """Return the bold texts before the last section, each on one line and with its links reduced to their text."""
    page, _ = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8").split(LAST_SECTION)
    page = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", " ".join(page.split()))
    return [text for text in re.findall(r"\*\*(.+?)\*\*", page) if not text.startswith(ADVICE)]


@pytest.fixture(scope="module")
def markers() -> list[tuple[str, str]]:
    """The id of each marked test function, with the argument of its marker."""
    sources = {path.relative_to(ROOT): path.read_bytes() for path in (ROOT / "tests").rglob("test_*.py")}
    return [
        (f"{path}::{function.name}", ast.literal_eval(decorator.args[0]))
        for path, source in sorted(sources.items())
        if b"mark.promise(" in source
        for function in ast.parse(source).body
        for decorator in getattr(function, "decorator_list", ())
        if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == "pytest.mark.promise"
    ]


def test_every_promise_has_a_marked_test(markers):
    starts = tuple(start for _, start in markers)

    assert promises()
    assert [promise for promise in promises() if not promise.startswith(starts)] == []


def test_every_marker_names_exactly_one_promise(markers):
    known = promises()

    assert [(test, start) for test, start in markers if sum(each.startswith(start) for each in known) != 1] == []


def test_make_test_runs_every_marked_test(markers):
    """Only pytest knows whether any variant is left, so it collects the marked files, and no others."""
    tests = {test for test, _ in markers}
    files = sorted({test.partition("::")[0] for test in tests})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--quick", "-m", "promise", *files]

    listing = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout

    assert tests - {line.partition("[")[0] for line in listing.splitlines()} == set(), listing
    assert [file for file in files if Path(file).is_relative_to("tests/external")] == []
