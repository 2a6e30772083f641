"""CONTRIBUTING.md and the GitHub workflow agree with the folders of tests and with .ci/run."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")


def test_page_lists_every_folder_of_tests():
    files = [*ROOT.glob("tests/*/*.py"), *ROOT.glob("tests/external/*/*.py")]
    folders = {file.parent.relative_to(ROOT).as_posix() for file in files}

    assert folders
    assert {folder for folder in folders if f"`{folder}`" not in PAGE} == set()


def test_workflow_and_page_name_every_part_of_the_ci_script():
    parts = re.findall(r"^part_(\w+)\(\)", (ROOT / ".ci/run").read_text(encoding="utf-8"), re.MULTILINE)
    [jobs] = re.findall(r"part: \[(.+)\]", (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))

    assert sorted(jobs.split(", ")) == sorted(parts)
    assert [part for part in parts if f"`{part}`" not in PAGE] == []
