"""The options that README.md and docs/ give to an `aegis` command are options of that command.

An option in a command line must belong to its command. One that stands alone, such as `--join`, must belong to a
command that the page has named by then, or to one that any page may mean: `aegis node start` and `aegis status`.
"""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from aegis_replication.cli.main import make_app
from tests.support.cli_flags import flags_by_command

ROOT = Path(__file__).parents[2]
PAGES = ["README.md", *sorted(str(page.relative_to(ROOT)) for page in (ROOT / "docs").rglob("*.md"))]

CODE = re.compile(r"^ *```.*?^ *```|`[^`]+`", re.MULTILINE | re.DOTALL)
COMMAND_LINE = re.compile(r"(?:^|[$|(/&;] ?|=\S* |-- )(aegis(?: .*?)??)(?= -- | \| | &&|;| #|$)")
OPTION = re.compile(r"(?<![\w-])--[a-z][\w-]*\b(?!-)")
OF_EVERY_COMMAND = {"--debug", "--help", "--version"}

# Options that stand alone, and belong to another program, or to a command that the page hasn't named by then.
UNCHECKED = {
    "docs/how-to/deploy.md": "--namespace --build-arg --volumes",
    "docs/how-to/security.md": "--dry-run",
    "docs/how-to/web-frameworks.md": (
        "--batch --queue-name --enable-threads --lazy-apps --max-requests --preload --py-call-uwsgi-fork-hooks"
    ),
    "docs/performance.md": "--how",
}


@pytest.mark.parametrize("page", [page for page in PAGES if page != "docs/reference/cli.md"])  # generated
def test_documented_options_belong_to_their_commands(page: str) -> None:
    text = (ROOT / page).read_text(encoding="utf-8")

    assert set(misplaced(text)) == set(UNCHECKED.get(page, "").split())


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("`aegis kv get key\n--shards 2`", ["aegis kv get --shards"]),
        ("```sh\n$ aegis node start --name n1 \\\n    --never-was\n```", ["aegis node start --never-was"]),
        ("`aegis lock job --ttl 5 -- ls --all`, `aegis export | gzip --fast`", []),
        ("Start with `--shards` and `--replication-factor`. Then run `aegis shard policy`.", ["--replication-factor"]),
        ("Run `aegis shard policy` with `--replication-factor`.", []),
    ],
)
def test_an_option_of_another_command_is_detected(text: str, found: list[str]) -> None:
    assert list(misplaced(text)) == found


def misplaced(text: str) -> Iterator[str]:
    """Yield each option that its command lacks, after that command unless the option stands alone."""
    known = flags()["aegis node start"] | flags()["aegis status"] | OF_EVERY_COMMAND
    for code in CODE.findall(text):
        is_block = code.lstrip().startswith("```")
        for line in code.replace("\\\n", " ").splitlines() if is_block else [code.strip("`")]:
            words = " ".join(line.split())
            if words.startswith("--") and not is_block:
                yield from (option for option in OPTION.findall(words) if option not in known)
            for command_line in COMMAND_LINE.findall(words):
                command = max((name for name in flags() if f"{command_line} ".startswith(f"{name} ")), key=len)
                own = flags()[command] | OF_EVERY_COMMAND
                yield from (f"{command} {option}" for option in OPTION.findall(command_line) if option not in own)
                known |= own


@cache
def flags() -> dict[str, set[str]]:
    """Return the flags of each command. The bare `aegis` has none of its own."""
    return {"aegis": set(), **flags_by_command(make_app())}
