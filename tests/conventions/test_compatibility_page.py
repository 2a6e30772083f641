"""Check that every name in docs/reference/compatibility.md can be imported."""

import re
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from aegis_replication.log import ENTRY_FORMATS

TEXT = (Path(__file__).parents[2] / "docs" / "reference" / "compatibility.md").read_text()
VERSIONS, _, PAGE = TEXT.partition("## From the Rust crate")
ROWS = [line.split("|") for line in PAGE.splitlines() if line.startswith("| ") and "---" not in line]
NAMES = sorted({name for row in ROWS for name in re.findall(r"`(aegis_replication[\w.]*)`", row[2])})


def test_every_row_names_an_equivalent_or_says_not_offered() -> None:
    silent = [
        row[1] for row in ROWS if row[1].strip() != "The crate" and "`" not in row[2] and "not offered" not in row[2]
    ]

    assert not silent


def test_documented_names_can_be_imported() -> None:
    assert len(NAMES) > 50
    assert [name for name in NAMES if not is_importable(name)] == []


def test_every_entry_format_is_listed() -> None:
    assert [int(each) for each in re.findall(r"^\| (\d+) \|", VERSIONS, re.MULTILINE)] == list(ENTRY_FORMATS)
    assert f"(#entry-formats) | 1 to {max(ENTRY_FORMATS)} |" in VERSIONS


def is_importable(name: str) -> bool:
    """Return whether a dotted name is a module or an object in one."""
    module, _, attribute = name.rpartition(".")
    return hasattr(import_module(module), attribute) or find_spec(name) is not None
