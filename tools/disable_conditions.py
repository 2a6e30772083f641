"""Disable random `if` conditions, one at a time, and report those that no test notices.

    python tools/disable_conditions.py record                # once; takes as long as `make test`
    python tools/disable_conditions.py sample --seed 7 --count 100
    python tools/disable_conditions.py unreached             # the conditions that were true in no test

Only a test in which a condition is true can notice that it is disabled. `record` finds those tests, also in the
processes that they start, so that `sample` needn't run the others. Both work on a copy of HEAD in build/conditions.
After a change, `record FILE...` brings the copy up to date, and records only the given test files again.
"""

import argparse
import ast
import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
WORK = ROOT / "build/conditions"
COPY = WORK / "tree"
PACKAGES = ("_client", "_server", "state_machine")

# Appended to a condition, `ENABLED[number]` costs no call after its first use in a test.
SWITCH = """
import os

class Enabled(dict):
    disabled, log = int(os.environ.get("CONDITION_DISABLED", 0)), os.environ.get("CONDITION_LOG")

    def __missing__(self, number, open=os.open, write=os.write, close=os.close):
        if self.log:
            try:
                file = open(self.log, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
                write(file, f"{number}\\t{os.environ.get('CONDITION_TEST')}\\n".encode())
                close(file)
            except OSError:
                pass  # some tests exhaust descriptors or space
        self[number] = enabled = number != self.disabled
        return enabled

ENABLED = Enabled()
"""
HOOKS = """
import os
from aegis_replication._switch import ENABLED

def pytest_runtest_logstart(nodeid):
    os.environ["CONDITION_TEST"] = nodeid[:1000]
    ENABLED.clear()

def pytest_runtest_logreport(report):
    if "PYTEST_XDIST_WORKER" not in os.environ and (report.failed or report.when == "call"):
        with open(os.environ["CONDITION_RESULTS"], "a") as file:
            print(report.outcome, report.duration, report.nodeid, sep="\\t", file=file)
"""


class Condition(NamedTuple):
    """An `if` or `elif`. Its number survives edits elsewhere in the file."""

    number: int
    place: str
    text: str


def instrument(path: Path) -> Iterator[Condition]:
    """Add a switch to each condition in a file, and yield the conditions."""
    tree, name = ast.parse(path.read_text()), path.relative_to(COPY / "src/aegis_replication")
    seen: Counter[str] = Counter()
    for node in sorted((each for each in ast.walk(tree) if isinstance(each, ast.If)), key=lambda each: each.lineno):
        if (text := ast.unparse(node.test)) != "TYPE_CHECKING":
            seen[text] += 1
            number = zlib.crc32(f"{name} {text} {seen[text]}".encode())
            node.test = ast.BoolOp(ast.And(), [node.test, ast.parse(f"_ENABLED[{number}]", mode="eval").body])
            yield Condition(number, f"{name}:{node.lineno}", text)
    if seen:
        position = 1 + sum(isinstance(each, ast.ImportFrom) and each.module == "__future__" for each in tree.body)
        tree.body[position:position] = ast.parse("from aegis_replication._switch import ENABLED as _ENABLED").body
        path.write_text(ast.unparse(tree))


def pytest(arguments: list[str], results: Path, *, quiet: bool = False, **variables: str) -> int:
    """Run pytest in the copy, kill what it leaves running, and return its exit code."""
    variables |= {"PYTHONPATH": str(COPY / "src"), "PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": ""}
    output = subprocess.DEVNULL if quiet else None
    process = subprocess.Popen(
        [sys.executable, "-m", "pytest", "-q", "--tb=no", *arguments],
        cwd=COPY,
        env=os.environ | variables | {"CONDITION_RESULTS": str(results)},
        stdout=output,
        stderr=output,
        start_new_session=True,
    )
    try:
        return process.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def rows(path: Path) -> list[list[str]]:
    """Return the rows of a file with tab-separated values."""
    return [line.split("\t") for line in path.read_text().splitlines()]


def record(tests: list[str]) -> None:
    """Copy and instrument HEAD, and record the conditions that are true in each of `tests`, or else in all tests."""
    shutil.rmtree(COPY if tests else WORK, ignore_errors=True)
    subprocess.run(["git", "clone", "--quiet", ROOT, COPY], check=True)
    source = COPY / "src/aegis_replication"
    found = [each for name in PACKAGES for path in sorted((source / name).rglob("*.py")) for each in instrument(path)]
    (WORK / "conditions").write_text("".join(f"{number}\t{place}\t{text}\n" for number, place, text in found))
    (source / "_switch.py").write_text(SWITCH)
    (COPY / "conftest.py").write_text(HOOKS)
    results = WORK / "results"
    if tests:
        results.write_text(
            "".join("\t".join(row) + "\n" for row in rows(results) if not row[2].startswith(tuple(tests)))
        )
    options = ["-m", "not long", "-n", "4", "--dist", "loadgroup"]
    pytest([*(tests or ["tests"]), *options], results, CONDITION_LOG=str(WORK / "reached"))


def recorded() -> dict[Condition, dict[str, float]]:
    """Return, for each condition, the duration of each passing test in which it was true."""
    results = rows(WORK / "results")
    unusable = {test for outcome, _, test in results if outcome != "passed"}
    seconds = {test: float(duration) for _, duration, test in results if test not in unusable}
    tests: defaultdict[str, dict[str, float]] = defaultdict(dict)
    for number, test in (row for row in rows(WORK / "reached") if len(row) == 2):
        if test in seconds:
            tests[number][test] = seconds[test]
    return {Condition(int(number), place, text): tests[number] for number, place, text in rows(WORK / "conditions")}


def most_promising(condition: Condition, tests: dict[str, float], seconds: float) -> list[str]:
    """Return tests that take about `seconds`, preferring quick and varied ones, and those named like the module."""
    words = {word[:5] for word in Path(condition.place).stem.split("_")} | {Path(condition.place).parent.name[:5]}
    seen: Counter[str] = Counter()
    rank = {}
    for test in sorted(tests, key=tests.__getitem__):
        function = test.partition("[")[0]
        seen[function] += 1
        rank[test] = (tests[test] + 0.1) * seen[function] / 4 ** sum(word in function for word in words if word)
    chosen, files = [], set()
    for test in sorted(rank, key=rank.__getitem__):
        if seconds > 0:
            file = test.partition("::")[0]
            seconds -= tests[test] + (0.02 if file in files else 0.2)
            files.add(file)
            chosen.append(test)
    return chosen


def verdict(condition: Condition, tests: dict[str, float], seconds: float) -> tuple[bool, str]:
    """Return whether a test notices that `condition` is disabled, and the evidence."""
    results, left = WORK / f"results-{os.getpid()}", dict(tests)
    # Most conditions are noticed by the first few tests, and collecting many takes longer than running those.
    for budget in (2, seconds):
        if chosen := most_promising(condition, left, budget):
            timeout = f"--timeout={20 + 5 * max(map(left.pop, chosen)):.0f}"
            results.write_text("")
            code = pytest([*chosen, "-x", timeout], results, quiet=True, CONDITION_DISABLED=str(condition.number))
            failed = [test for outcome, _, test in rows(results) if outcome == "failed"]
            # A hang, or a failure of real processes, may be due to a busy machine, so check it without the change.
            is_doubtful = not failed or failed[0].startswith("tests/process")
            if code and is_doubtful and pytest([*(failed or chosen), "-x", timeout], results, quiet=True):
                return False, "the tests also fail with the condition"
            if code:
                return True, failed[0] if failed else "a test hangs or crashes"
    return False, f"ran {len(tests) - len(left)} of {len(tests)} tests, such as {most_promising(condition, tests, 0.5)}"


def main() -> None:
    """Run the step that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", choices=("record", "sample", "unreached"))
    parser.add_argument("tests", nargs="*", help="the test files to record again")
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=40, help="of tests for one condition, at most")
    asked = parser.parse_args()
    if asked.step == "record":
        record(asked.tests)
    elif not (WORK / "reached").exists():
        parser.error("nothing is recorded yet: run the step `record` first")
    elif asked.step == "unreached":
        print(*(f"{each.place}\t{each.text}" for each, tests in recorded().items() if not tests), sep="\n")
    else:
        noticed = 0
        for condition, tests in random.Random(asked.seed).sample(list(recorded().items()), asked.count):
            is_noticed, evidence = verdict(condition, tests, asked.seconds)
            noticed += is_noticed
            print(
                "noticed" if is_noticed else "MISSED", condition.place, condition.text, evidence, sep="\t", flush=True
            )
        print(f"{noticed} of {asked.count} noticed")


if __name__ == "__main__":
    main()
