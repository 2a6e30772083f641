"""Disable random `if` conditions, one at a time, and report those that no test notices.

    python tools/disable_conditions.py record                # once; takes as long as `make test`
    python tools/disable_conditions.py sample --seed 7 --count 100
    python tools/disable_conditions.py check _client/batch.py:42 ...
    python tools/disable_conditions.py unreached             # the conditions that were true in no test

Only a test in which a condition is true can notice that it is disabled. `record` finds those tests, also in the
processes that they start, so that `sample` needn't run the others. Both work on a copy of HEAD in build/conditions.
After a change, `record FILE...` brings the copy up to date, and records only the given test files again.
That includes their deferred tests; otherwise only those of `make test` count.
"""

import argparse
import ast
import contextlib
import io
import os
import random
import shutil
import signal
import subprocess
import sys
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[1]
WORK = ROOT / "build/conditions"
COPY = WORK / "tree"
PACKAGES = [
    f"{name}/**/*.py"
    for name in ("_classes", "_client", "_core", "_keys", "_server", "log", "state_machine", "storage")
]
_LOG_MODULES = ("wal", "wal_opening", "segments", "records", "recovery", "recycling", "live", "flush")
PROTOCOLS = [
    *(f"_core/{name}/*.py" for name in ("consensus", "transactions", "sharding")),
    "state_machine/*sessions.py",
    *(f"storage/{name}.py" for name in _LOG_MODULES),
]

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


def enter_copy() -> None:
    """Make this process and its children use the instrumented copy."""
    os.chdir(COPY)
    sys.path.insert(0, str(COPY / "src"))
    sys.dont_write_bytecode = False
    os.environ.update(PYTHONPATH=str(COPY / "src"), PYTHONDONTWRITEBYTECODE="", CONDITION_RESULTS=os.devnull)


def rows(path: Path) -> list[list[str]]:
    """Return the rows of a file with tab-separated values."""
    return [line.split("\t") for line in path.read_text().splitlines()]


def record(patterns: list[str], tests: list[str]) -> None:
    """Copy and instrument HEAD, and record the conditions that are true in each of `tests`, or of `make test`."""
    shutil.rmtree(COPY if tests else WORK, ignore_errors=True)
    subprocess.run(["git", "clone", "--quiet", ROOT, COPY], check=True)
    source = COPY / "src/aegis_replication"
    found = [each for pattern in patterns for path in sorted(source.glob(pattern)) for each in instrument(path)]
    (WORK / "conditions").write_text("".join(f"{number}\t{place}\t{text}\n" for number, place, text in found))
    (source / "_switch.py").write_text(SWITCH)
    (COPY / "conftest.py").write_text(HOOKS)
    results = WORK / "results"
    kept = [row for row in rows(results) if not row[2].startswith(tuple(tests))] if results.exists() else []
    results.write_text("".join("\t".join(row) + "\n" for row in kept))
    enter_copy()
    os.environ.update(CONDITION_RESULTS=str(results), CONDITION_LOG=str(WORK / "reached"))
    options = ["-q", "--tb=no", "-m", "not long", *(tests or ["--quick", "-n", "3", "--dist", "loadgroup"])]
    subprocess.run([sys.executable, "-m", "pytest", *options], check=False)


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
    chosen = []
    for test in sorted(rank, key=rank.__getitem__):
        if seconds > 0:
            seconds -= tests[test] + 0.01
            chosen.append(test)
    return chosen


class Trials:
    """A pytest plugin that tries each condition in a forked process, so that the tests are collected only once."""

    def __init__(self, conditions: dict[Condition, dict[str, float]], seconds: float) -> None:
        self._conditions = conditions
        self._chosen = {each: most_promising(each, tests, seconds) for each, tests in conditions.items()}
        self.files = sorted({test.partition("::")[0] for tests in self._chosen.values() for test in tests})

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Print the verdict on each condition, and the total."""
        items, noticed = {item.nodeid: item for item in session.items}, 0
        for condition, seconds in self._conditions.items():
            tests = [items[test] for test in self._chosen[condition] if test in items]
            verdict = f"MISSED\tby {len(tests)} of {len(seconds)} tests, such as {[each.nodeid for each in tests[:2]]}"
            while failed := first_failure(tests, condition.number, seconds):
                if not first_failure([failed], 0, seconds):  # a test that fails either way proves nothing
                    verdict, noticed = f"noticed\t{failed.nodeid}", noticed + 1
                    break
                tests = tests[tests.index(failed) + 1 :]
            print(condition.place, condition.text, verdict, sep="\t", flush=True)
        print(f"{noticed} of {len(self._conditions)} noticed")
        return True


def first_failure(tests: list[pytest.Item], disabled: int, seconds: dict[str, float]) -> pytest.Item | None:
    """Return the first test that fails, hangs or crashes without the condition numbered `disabled`."""
    passed = WORK / f"passed-{os.getpid()}"
    passed.write_text("0")
    if not (child := os.fork()):
        try:
            os.setsid()
            os.environ["CONDITION_DISABLED"] = str(disabled)
            sys.modules["aegis_replication._switch"].Enabled.disabled = disabled
            for count, (test, following) in enumerate(zip_longest(tests, tests[1:]), 1):
                test.add_marker(pytest.mark.timeout(10 + 4 * seconds[test.nodeid]), append=False)
                test.config.get_terminal_writer()._file = io.StringIO()
                test.ihook.pytest_runtest_protocol(item=test, nextitem=following)
                if test.session.testsfailed:
                    break
                passed.write_text(str(count))
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child, signal.SIGKILL)  # the nodes of a test that hung
    return next(iter(tests[int(passed.read_text()) :]), None)


def main() -> None:
    """Run the step that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("step", choices=("record", "sample", "check", "unreached"))
    parser.add_argument("names", nargs="*", help="the test files to record again, or the conditions to check")
    parser.add_argument("--protocols", action="store_true", help="record only the conditions of the protocols")
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--count", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30, help="of tests for one condition, at most")
    asked = parser.parse_args()
    if asked.step == "record":
        record(PROTOCOLS if asked.protocols else PACKAGES, asked.names)
    elif not (WORK / "reached").exists():
        parser.error("nothing is recorded yet: run the step `record` first")
    elif asked.step == "unreached":
        print(*(f"{each.place}\t{each.text}" for each, tests in recorded().items() if not tests), sep="\n")
    else:
        found = list(recorded().items())
        if asked.step == "sample":
            found = random.Random(asked.seed).sample(found, asked.count)
        else:
            found = [each for each in found if each[0].place in asked.names]
        trials = Trials(dict(found), asked.seconds)
        enter_copy()
        pytest.main(["-q", "--tb=no", *trials.files], plugins=[trials])


if __name__ == "__main__":
    main()
