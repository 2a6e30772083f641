"""The generated references describe today's commands, settings and classes."""

import ast
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

TOOLS = Path(__file__).parents[2] / "tools"


def test_references_of_commands_and_settings_are_current() -> None:
    """The generator runs in its own process, because commands that other tests ran have changed their help texts."""
    program = (
        "from make_references import pages\n"
        "print([path.name for path, text in pages().items() if path.read_text('utf-8') != text])"
    )

    outdated = subprocess.check_output([sys.executable, "-c", program], cwd=TOOLS, text=True)

    assert outdated == "[]\n", "run `make references`"


def test_reference_of_commands_shows_arguments_only_as_tables_with_all_their_values() -> None:
    page = (TOOLS.parent / "docs" / "reference" / "cli.md").read_text(encoding="utf-8")

    assert "Parameters\n" not in page
    assert "One of `auto`." not in page
    assert "A number, or `auto`." in page


@pytest.mark.parametrize("name", ["api.md", "api-libraries.md"])
def test_no_class_in_a_reference_shows_a_field_twice(name: str) -> None:
    page = (TOOLS.parent / "docs" / "reference" / name).read_text(encoding="utf-8")

    classes = re.findall(r"^class (\w+).*\n((?:    .*\n)+)", page, re.MULTILINE)
    fields = {cls: re.findall(r"^    (\w+)(?::| =)", body, re.MULTILINE) for cls, body in classes}

    assert any(fields.values())
    assert [cls for cls, names in fields.items() if len(names) > len({*names})] == []


@pytest.mark.parametrize("receiver", ["self", "self, /", "self: Collection[int, K]", "cls: type[Self], /"])
def test_signature_omits_the_receiver_with_its_annotation(monkeypatch: pytest.MonkeyPatch, receiver: str) -> None:
    monkeypatch.syspath_prepend(TOOLS / "site")
    signature = runpy.run_path(str(TOOLS / "api_pages.py"))["_signature"]

    [method] = ast.parse(f"def add({receiver}, key: K, by: int = 1) -> int: ...").body

    assert signature(method) == "def add(key: K, by: int = 1) -> int"


@pytest.mark.linux  # it imports the gRPC transport
def test_every_public_member_of_a_main_class_is_in_a_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOOLS / "site")
    reference = runpy.run_path(str(TOOLS / "site" / "reference.py"))
    classes = reference["main_classes"]()

    ungrouped = {cls: names for cls in classes if (names := reference["ungrouped_members"](cls))}

    assert ungrouped == {}, "add them to tools/site/groups.py"
    assert all(reference["class_page"](cls) for cls in classes)  # raises for a name that no longer exists
