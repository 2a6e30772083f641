"""The open faults stand in one well-formed list, which links to each entry of the users' known issues."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
KNOWN_ISSUES = ROOT / "docs" / "known-issues.md"
OPEN_FAULTS = ROOT / "docs" / "internals" / "open-faults.md"
REACHES = ("likely", "remote")


def rows() -> list[dict[str, str]]:
    """Return the rows of all tables of open faults, by the names of their columns. Raise if a row has another width."""
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", OPEN_FAULTS.read_text(encoding="utf-8"), re.MULTILINE):
        header, _, *body = (map(str.strip, re.split(r"(?<!\\)\|", line)[1:-1]) for line in table.splitlines())
        columns = list(header)
        found += [dict(zip(columns, cells, strict=True)) for cells in body]
    return found


def test_each_row_has_a_reach_a_fault_and_a_workaround() -> None:
    found = rows()

    assert found
    assert [row for row in found if not {"Reach", "Condition and fault", "Workaround"} <= row.keys()] == []
    assert [row for row in found if not all(row.values()) or row["Reach"] not in REACHES] == []


def test_no_feature_or_fault_is_repeated() -> None:
    features = re.findall(r"^## (.+)", OPEN_FAULTS.read_text(encoding="utf-8"), re.MULTILINE)
    faults = [row["Condition and fault"] for row in rows()]

    assert [each for each in features if features.count(each) > 1] == []
    assert [each for each in faults if faults.count(each) > 1] == []


def test_open_faults_link_to_each_known_issue() -> None:
    symptoms = re.findall(r"^### (.+)", KNOWN_ISSUES.read_text(encoding="utf-8"), re.MULTILINE)
    linked = re.findall(r"^- \[(.+)\]\(\.\./known-issues\.md#", OPEN_FAULTS.read_text(encoding="utf-8"), re.MULTILINE)

    assert symptoms
    assert linked == symptoms


def test_no_other_page_has_a_section_of_known_faults() -> None:
    heading = re.compile(r"^#+ .*\b(known|open) (faults|issues|bugs|problems)\b", re.IGNORECASE | re.MULTILINE)
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]

    assert {page for page in pages if heading.search(page.read_text(encoding="utf-8"))} == {KNOWN_ISSUES, OPEN_FAULTS}
