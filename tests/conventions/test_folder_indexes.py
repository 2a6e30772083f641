"""The READMEs of examples/ and benchmarks/ list the scripts of their folders."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("folder", ["examples", "benchmarks"])
def test_index_links_exactly_the_scripts_of_its_folder(folder: str) -> None:
    index = (ROOT / folder / "README.md").read_text(encoding="utf-8")

    linked = set(re.findall(r"\]\(([^/)]+\.py)\)", index))

    assert linked == {script.name for script in (ROOT / folder).glob("*.py")}
