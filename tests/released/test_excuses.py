"""`make test-released` selects the changed tests of the previous release, and accepts only listed failures."""

import pytest

from tools.released_tests.run import EXCUSED, ROOT, changed_tests, judge, moved_modules, parse_excuses


def test_failure_without_an_excuse_is_a_break():
    (problem,) = judge({"tests/a.py::test_x", "tests/a.py::test_xy"}, {"tests/a.py::test_x"})

    assert problem.startswith("BREAK tests/a.py::test_xy:")


def test_excuse_without_parameters_covers_all_variants():
    failed = {"tests/a.py::test_x[1]", "tests/a.py::test_x[2]"}

    assert judge(failed, {"tests/a.py::test_x"}) == []
    assert len(judge(failed, {"tests/a.py::test_x[1]"})) == 1


def test_excuse_of_a_file_covers_none_of_its_tests_and_is_reported_as_unused():
    problems = judge({"tests/a.py::test_x"}, {"tests/a.py"})

    assert [problem.split()[0] for problem in problems] == ["BREAK", "UNUSED"]


@pytest.mark.parametrize("line", ["documented tests/a.py::test_x # see the notes", "wording tests/a.py::test_x"])
def test_excuse_needs_a_known_kind_and_a_reason(line):
    with pytest.raises(SystemExit, match=r"excused\.txt:2: write `KIND TEST # reason`"):
        parse_excuses(f"# a comment\n{line}\n")


def test_line_that_is_added_to_the_committed_list_excuses_its_test():
    text = (ROOT / EXCUSED).read_text(encoding="utf-8") + "wording tests/a.py::test_x[a b] # names the node\n"

    assert "tests/a.py::test_x[a b]" in parse_excuses(text)


def test_moved_test_file_is_selected_by_its_old_path():
    changes = {"tests/unit/test_a.py": "tests/unit/test_b.py", "tests/support/a.py": "tests/support/a.py"}

    assert changed_tests(changes) == ["tests/unit/test_a.py"]


def test_only_private_modules_get_an_alias():
    changes = {"src/p/_a/x.py": "src/p/_b/x.py", "src/p/a/y.py": "src/p/_b/y.py", "src/p/_a/z.py": "src/p/_a/z.py"}

    assert moved_modules(changes) == {"p._a.x": "p._b.x"}
