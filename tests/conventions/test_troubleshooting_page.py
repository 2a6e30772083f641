"""The messages and log lines that the manual quotes are those that the program prints."""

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


def quoted_log_lines(page: str) -> list[str]:
    """Return the phrases, other than commands, that a page quotes in a paragraph, list or row with the verb "logs"."""
    passages = re.split(r"\n\n(?!- )|\n(?=\|)", re.sub(r"```.*?```", "", page, flags=re.DOTALL))
    about_logs = [" ".join(passage.split()) for passage in passages if re.search(r"\blogs\b", passage)]
    quotes = [quote for passage in about_logs for _, quote in re.findall(r'([`"])(.+?)\1', passage)]
    return [quote for quote in quotes if re.match(r"(?!aegis |make |python )[a-z']+ [a-z]", quote)]


@pytest.mark.long
def test_every_documented_message_exists_in_the_source() -> None:
    said = "\n".join(text for path in (ROOT / "src").rglob("*.py") for text in texts(path.read_text(encoding="utf-8")))
    messages = [
        message for row in re.findall(r"^\| (.+?) \|", PAGE, re.MULTILINE) for message in re.findall('"(.+?)"', row)
    ]
    messages += [line for page in (ROOT / "docs").rglob("*.md") for line in quoted_log_lines(page.read_text("utf-8"))]

    gone = [
        message
        for message in messages
        for part in VARIABLE.split(message)
        if len(part.strip()) > 5 and part.strip() not in said
    ]

    assert len(messages) > 20
    assert "no snapshot at" in messages
    assert not gone, f"the program says it in other words now: {gone}"
