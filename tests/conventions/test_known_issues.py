"""The open faults stand in one well-formed table."""

import re
from itertools import groupby
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "known-issues.md"
KINDS = ("silent", "likely", "remote")


def rows() -> list[list[str]]:
    """Return the cells of each line from the table's header to the end of the page."""
    text = PAGE.read_text(encoding="utf-8")
    lines = text[text.index("| Topic |") :].splitlines()[2:]
    return [[cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines]


def test_each_row_has_a_topic_a_kind_a_fault_and_a_remedy() -> None:
    found = rows()

    assert found
    assert [row for row in found if len(row) != 4 or not all(row) or row[1] not in KINDS] == []


def test_rows_of_a_topic_stand_together_and_none_is_repeated() -> None:
    topics, faults = [topic for topic, _ in groupby(row[0] for row in rows())], [row[2] for row in rows()]

    assert [each for each in topics if topics.count(each) > 1] == []
    assert [each for each in faults if faults.count(each) > 1] == []


def test_no_other_page_has_a_section_of_known_faults() -> None:
    heading = re.compile(r"^#+ .*\b(known|open) (faults|issues|bugs|problems)\b", re.IGNORECASE | re.MULTILINE)
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]

    assert [page for page in pages if heading.search(page.read_text(encoding="utf-8"))] == [PAGE]
