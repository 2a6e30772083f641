"""Check the formats that the manual lists, and the names in docs/reference/rust-crate.md."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

from aegis_replication import __version__
from aegis_replication.log import ENTRY_FORMATS

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
DATA_FILES = (REFERENCE.parent / "internals" / "data-files.md").read_text(encoding="utf-8")
FORMATS = DATA_FILES.split("\n## Entry formats")[1].split("\n## ")[0]
SAME, _, RENAMED = (REFERENCE / "rust-crate.md").read_text(encoding="utf-8").partition("## Renamed items")


def test_every_row_names_an_equivalent_or_says_not_offered() -> None:
    assert [old for old, new in rows(RENAMED) if "`" not in new and "not offered" not in new] == []


@pytest.mark.linux  # it imports the gRPC transport
def test_documented_names_can_be_imported() -> None:
    names = re.findall(r"`(\.[\w.]+)`", RENAMED)
    for module, items in rows(SAME):
        path = "" if module == "top level" else "." + module.strip("`")
        names += [f"{path}.{item}" for item in re.findall(r"`(\w+)`", items)]

    assert len(names) > 50
    for name in names:
        assert resolve_name(f"aegis_replication{name}") is not None


def test_every_entry_format_is_listed() -> None:
    assert [int(each) for each in re.findall(r"^\| (\d+) \|", FORMATS, re.MULTILINE)] == list(ENTRY_FORMATS)
    assert f"#entry-formats) | 1 to {max(ENTRY_FORMATS)} |" in DATA_FILES


def test_this_release_is_listed_with_its_entry_format() -> None:
    row = f"\n| {__version__} | {max(ENTRY_FORMATS)} |"

    assert row in FORMATS, "each release needs a row, and a new entry format needs a new release number"


def rows(text: str) -> list[tuple[str, str]]:
    """Return the rows of a table with two columns, without its header."""
    return re.findall(r"^\| (.+) \| (.+) \|$", text, re.MULTILINE)[2:]
