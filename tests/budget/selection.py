"""Select the tests of `make test` by their recorded CPU time, and those of `extended`. README.md states the rules."""

import re
from functools import cache
from pathlib import Path
from typing import NamedTuple

BUDGET_MS = 144_000  # pytest needs about half as much again, mostly to import the tests
FIRST_OF_FILE_MS_MAX = 300
UNRECORDED_MAX = 50

COSTS = Path(__file__).with_name("costs.txt")
ESSENTIAL = Path(__file__).with_name("essential.txt")
EXTENDED = Path(__file__).with_name("extended.txt")


class Cost(NamedTuple):
    """The CPU time of a test function, summed over its variants that aren't marked `long`."""

    ms: int
    variants: int = 1
    is_promise: bool = False


def function_of(nodeid: str) -> str:
    """Return a test's id without its parameters."""
    return nodeid.partition("[")[0]


def file_of(nodeid: str) -> str:
    """Return the path in a test's id."""
    return nodeid.partition("::")[0]


def read_costs(path: Path = COSTS) -> dict[str, Cost]:
    """Return the recorded cost of each test function."""
    costs, file = {}, ""
    for line in _lines(path):
        if line.startswith(" "):
            ms, variants, name, *promise = line.split()
            costs[f"{file}::{name}"] = Cost(int(ms), int(variants), bool(promise))
        else:
            file = line
    return costs


def write_costs(costs: dict[str, Cost], path: Path = COSTS) -> None:
    """Write the file that `read_costs` reads."""
    lines, previous = ["# Written by `make test-costs`: milliseconds of CPU time, variants, and the function."], ""
    for test, cost in sorted(costs.items()):
        file, _, name = test.partition("::")
        if file != previous:
            lines.append(previous := file)
        lines.append(f" {cost.ms:5} {cost.variants:3} {name}{' promise' * cost.is_promise}")
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def read_essential() -> set[str]:
    """Return the test functions that `make test` runs whatever they cost."""
    return set(_lines(ESSENTIAL))


def select(costs: dict[str, Cost], essential: set[str], budget_ms: int = BUDGET_MS) -> set[str]:
    """Return the test functions that must run, and as many cheap ones as fit into the rest of the budget."""
    selected = {test for test, cost in costs.items() if cost.is_promise or test in essential}
    files = set(map(file_of, selected))
    for test in sorted(costs, key=costs.__getitem__):
        if file_of(test) not in files and costs[test].ms <= FIRST_OF_FILE_MS_MAX:
            files.add(file_of(test))
            selected.add(test)
    left_ms = budget_ms - sum(costs[test].ms for test in selected)
    for test in sorted(costs, key=lambda test: costs[test].ms / costs[test].variants):
        if test not in selected and costs[test].ms <= left_ms:
            left_ms -= costs[test].ms
            selected.add(test)
    return selected


@cache
def deferred() -> set[str]:
    """Return the test functions for which the budget has no room."""
    costs = read_costs()
    return costs.keys() - select(costs, read_essential())


@cache
def read_extended() -> dict[str, str]:
    """Return the test functions of extended.txt, each with the pattern of its variants that are listed."""
    return {test: pattern or ".*" for test, _, pattern in (line.partition(" ") for line in _lines(EXTENDED))}


def is_extended(nodeid: str) -> bool:
    """Return whether extended.txt lists a test."""
    function, _, variant = nodeid.removesuffix("]").partition("[")
    return function in read_extended() and re.fullmatch(read_extended()[function], variant) is not None


def _lines(path: Path) -> list[str]:
    """Return the lines of a file, without comments and blank lines."""
    return [line for line in path.read_text(encoding="utf-8").splitlines() if line and not line.startswith("#")]
