"""Check the pages on placement and partitioning against the output of the command and the examples."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import variants

ROOT = Path(__file__).parents[3]
CONSOLE = re.compile(r"^```console\n\$ (?P<command>[^\n]*)\n(?P<shown>.*?)^```$", flags=re.MULTILINE | re.DOTALL)


def console_blocks() -> list[tuple[str, str]]:
    pages = [ROOT / "docs" / "reference" / "hash.md", ROOT / "docs" / "reference" / "partition.md"]
    return [(each["command"], each["shown"]) for page in pages for each in CONSOLE.finditer(page.read_text("utf-8"))]


def run(*words: str) -> str:
    ended = subprocess.run([sys.executable, *words], capture_output=True, text=True, check=False, cwd=ROOT)
    assert ended.returncode == 0, ended.stderr
    return "".join(f"{line.rstrip()}\n" for line in ended.stdout.splitlines())


def test_placement_page_contains_console_examples() -> None:
    assert console_blocks()


@pytest.mark.parametrize(("command", "shown"), console_blocks())
def test_documented_commands_print_the_documented_output(command: str, shown: str) -> None:
    program, *words = shlex.split(command)

    printed = run("-m", "aegis_replication.cli.main", *words)

    assert program == "aegis"
    assert printed == shown


@variants.quick("hash_ring.py-another process agrees: True")
@pytest.mark.parametrize(
    ("example", "last"),
    [("hash_ring.py", "another process agrees: True"), ("partitioning.py", "orders of one day: [1]")],
)
def test_example_runs_and_prints_its_result(example: str, last: str) -> None:
    path = ROOT / "examples" / example

    printed = run(str(path))

    assert printed.splitlines()[-1] == last


def test_growth_plot_is_well_formed_svg() -> None:
    sys.path.insert(0, str(ROOT / "benchmarks"))
    from xml.etree import ElementTree

    from helpers.growth_plot import draw

    drawn = draw("cost", "size", "ns", {"one": [(100, 5.0), (1_000_000, 50.0)], "two": [(100, 7.0), (1_000_000, 49.0)]})

    root = ElementTree.fromstring(drawn)
    assert len(root.findall("{http://www.w3.org/2000/svg}polyline")) == 2
