"""The commands of the manual and of `--help` can be pasted at the prompts of zsh and bash."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]

BLOCK = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
QUOTED = re.compile(r"""'[^']*'|"[^"!]*"|\\.""")  # double quotes don't protect "!"
HAZARD = re.compile(
    r"""
      (^|\s)\#           # zsh has no comments at its prompt
    | (?<!\$)[?!]\S      # a pattern, which zsh refuses if no file matches; or a reference to the history
    | \[\S               # a pattern
    | (^|\s)[^\s/]*\*    # a pattern that isn't a path
    | <[\w-]+>           # a placeholder, which both take for redirections
    """,
    re.VERBOSE,
)


def test_documented_commands_can_be_pasted():
    found = [f"{page.name}: {command}" for page in PAGES for command in commands_of(page) if has_hazard(command)]

    assert found == []


def test_examples_in_the_help_can_be_pasted(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "tools")
    from make_references import commands_page

    examples = [line for _, text in BLOCK.findall(commands_page()) for line in text.splitlines()]

    assert examples
    assert list(filter(has_hazard, examples)) == []


@pytest.mark.parametrize("word", ["# why", ".[cli]", "host/?a=1", "--match=a*", "<name>", '"hi!there"'])
def test_hazard_is_found_unless_it_is_in_single_quotes(word):
    assert has_hazard(f"echo {word}")
    assert not has_hazard(f"echo '{word}'")


def has_hazard(command: str) -> bool:
    return bool(HAZARD.search(QUOTED.sub("_", command)))


def commands_of(page: Path) -> Iterator[str]:
    for language, text in BLOCK.findall(page.read_text(encoding="utf-8")):
        lines = [line.strip() for line in text.replace("\\\n", " ").splitlines()]
        if language == "console":
            yield from (line for line in lines if line.startswith("$ "))
        elif language in ("sh", "bash"):
            yield from lines
