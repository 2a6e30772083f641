"""The messages on docs/how-to/troubleshooting.md are those that the program prints."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "how-to" / "troubleshooting.md").read_text(encoding="utf-8")
VARIABLE = re.compile(r"\.\.\.|\bN\b|\bn\d\b|\d+")


def texts(source: str) -> list[str]:
    """Return the string literals of a source file. An f-string counts as one string with gaps."""
    nodes = list(ast.walk(ast.parse(source)))
    joined = [
        "".join(str(getattr(part, "value", "")) for part in node.values if isinstance(part, ast.Constant))
        for node in nodes
        if isinstance(node, ast.JoinedStr)
    ]
    return joined + [node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)]


@pytest.mark.long
def test_every_documented_message_exists_in_the_source() -> None:
    said = "\n".join(text for path in (ROOT / "src").rglob("*.py") for text in texts(path.read_text(encoding="utf-8")))
    messages = [
        message for row in re.findall(r"^\| (.+?) \|", PAGE, re.MULTILINE) for message in re.findall('"(.+?)"', row)
    ]

    gone = [
        message
        for message in messages
        for part in VARIABLE.split(message)
        if len(part.strip()) > 5 and part.strip() not in said
    ]

    assert len(messages) > 20
    assert not gone, f"the program says it in other words now: {gone}"
