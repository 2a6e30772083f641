"""Every link from one page of the project to another leads to a file and a heading that exist."""

import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md"))]
FENCED = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives the page's headings."""
    headings = re.findall(r"^#+ (.+)$", FENCED.sub("", page.read_text(encoding="utf-8")), flags=re.MULTILINE)
    plain = [re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading) for heading in headings]
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in plain}


def broken(page: Path, text: str) -> list[str]:
    found = []
    for link in re.findall(r"\]\(([^)\s]+)\)", FENCED.sub("", text)):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        is_elsewhere = "://" in link or link.startswith("mailto:")
        if not is_elsewhere and (not target.exists() or (anchor and anchor not in anchors(target))):
            found.append(link)
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_point_to_existing_files_and_headings(page: Path) -> None:
    assert broken(page, page.read_text(encoding="utf-8")) == []


def test_the_index_lists_every_page_of_the_manual() -> None:
    docs = ROOT / "docs"

    listed = re.findall(r"\]\((\w.+?)\)", (docs / "index.md").read_text(encoding="utf-8"))

    assert {docs / path for path in ["index.md", *listed]} == set(docs.rglob("*.md"))


def test_link_check_detects_missing_file_and_heading() -> None:
    page = ROOT / "README.md"

    assert broken(page, "[a](docs/never-was.md) [b](docs/how-to/client.md#never-was) [c](docs/how-to/client.md)") == [
        "docs/never-was.md",
        "docs/how-to/client.md#never-was",
    ]
