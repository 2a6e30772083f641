"""The generated references describe today's commands, settings and classes."""

import runpy
from pathlib import Path

TOOLS = Path(__file__).parents[2] / "tools"


def test_references_of_commands_and_settings_are_current() -> None:
    pages = runpy.run_path(str(TOOLS / "make_references.py"))["pages"]()

    outdated = [path.name for path, text in pages.items() if path.read_text(encoding="utf-8") != text]

    assert outdated == [], "run `make references`"
