"""Every test that tests/known-bugs.md and tests/unit/core/auth-checklist.md name exists."""

import ast
import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
ROWS_MIN = 46


def rows() -> list[tuple[str, str, str]]:
    page = (TESTS / "known-bugs.md").read_text(encoding="utf-8")
    found = re.findall(r"^\| (.+?) \| (.+?) \| (.+?) \|$", page, flags=re.MULTILINE)
    return [row for row in found if row[0] not in ("where", "---")]


def exists(name: str) -> bool:
    """Return whether `name` is a transcript or a function in a test file."""
    file, _, function = name.partition("::")
    if not function:
        return (TESTS / f"{file}.txt").is_file()
    path = TESTS / f"{file}.py"
    if not path.is_file():
        return False
    body = ast.parse(path.read_text(encoding="utf-8")).body
    return function in {each.name for each in body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)}


def test_every_test_that_the_table_names_exists() -> None:
    named = [name for _, _, tests in rows() for name in re.findall(r"`(.+?)`", tests)]

    missing = [name for name in named if not exists(name)]

    assert missing == []
    assert len(named) > len(rows())


def test_every_bug_has_a_test_or_says_why_there_is_none() -> None:
    found = rows()

    bare = [where for where, _, tests in found if "`" not in tests and not tests.startswith("absent: ")]

    assert len(found) >= ROWS_MIN
    assert bare == []
    assert len({where for where, _, _ in found}) == len(found), "a bug stands there twice"


def test_name_check_detects_missing_tests() -> None:
    assert exists("conventions/test_table_of_known_bugs::test_name_check_detects_missing_tests")
    assert not exists("conventions/test_table_of_known_bugs::test_that_never_was")
    assert not exists("conventions/test_that_never_was::test_x")
    assert not exists("scenarios/that_never_was")


def test_every_point_of_the_security_checklist_names_tests_that_exist() -> None:
    points = re.findall(r"^\| \d+\..*", (TESTS / "security-checklist.md").read_text(encoding="utf-8"), re.MULTILINE)
    named = [re.findall(r"`(.+?)`", point) for point in points]

    assert [bool(names) for names in named] == [True] * 12
    assert [name for names in named for name in names if not exists(name)] == []
