"""Compare an embedded node with SQLite (WAL, synchronous=FULL), one call at a time.

The contenders take turns on this machine, each in a new process in every round, and with a new directory for every
row. Values have 256 bytes. Prints the medians of the rounds as a Markdown table.

    python benchmarks/embedded.py
    python benchmarks/embedded.py --rows get put --also ../older-checkout --rounds 5

--also measures another checkout of this project in the same turns, with this environment's packages.
"""

import argparse
import json
import os
import platform
import sqlite3
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from helpers.embedded_loads import ROWS, VALUE
from helpers.report import parse_checkout

WORKER_COMMAND = [sys.executable, str(Path(__file__).resolve().parent / "helpers" / "embedded_loads.py")]
SQLITE, OURS = "SQLite", "aegis"

Samples = dict[str, dict[str, list[float]]]  # seconds per call, by row and contender


def run_turn(contender: str, source: Path | None, options: argparse.Namespace) -> dict[str, float]:
    """Measure the rows in a new process, and return the seconds per call of each."""
    request = {"is_sqlite": contender == SQLITE, "rows": options.rows, "seconds": options.seconds, "data": options.data}
    environment = {**os.environ, "PYTHONPATH": str(source)} if source else None
    done = subprocess.run([*WORKER_COMMAND, json.dumps(request)], stdout=subprocess.PIPE, env=environment, check=False)
    if done.returncode:
        sys.exit(f"{contender} failed with the error above")
    return json.loads(done.stdout)


def compare(options: argparse.Namespace) -> Samples:
    """Run all rounds, and return their samples."""
    sources = {SQLITE: None, OURS: None} | {f"{OURS} ({name})": source for name, source in options.also}
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for number in range(1, options.rounds + 1):
        for contender, source in sources.items():
            print(f"round {number} of {options.rounds}: {contender}", file=sys.stderr)
            for row, seconds in run_turn(contender, source, options).items():
                samples[row][contender].append(seconds)
    return samples


def markdown(samples: Samples, options: argparse.Namespace) -> Iterator[str]:
    """Yield the lines of the table, and of the notes."""
    others = list(samples[options.rows[0]])[1:]
    yield f"| Load | {SQLITE}, µs |" + "".join(f" {name}, µs | Speed, {SQLITE} = 1 |" for name in others)
    yield "| --- | ---: |" + " ---: | ---: |" * len(others)
    for row, by_contender in samples.items():
        base, *rest = (1e6 * median(seconds) for seconds in by_contender.values())
        cells = "".join(f" {each:,.1f} | {base / each:.2f} |" for each in rest)
        yield f"| {ROWS[row].label} | {base:,.1f} |{cells}"
    yield (
        f"\nTime per call, one call at a time; {len(VALUE)}-byte values; median of {options.rounds} × "
        f"{options.seconds:g} s on {os.cpu_count()} cores ({platform.machine()}). Python {platform.python_version()}; "
        f"SQLite {sqlite3.sqlite_version} with WAL and synchronous=FULL. SQLite's figure for every read is a SELECT by "
        "primary key."
    )


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="default: all")
    parser.add_argument("--also", nargs="+", type=parse_checkout, default=[], metavar="DIRECTORY", help="checkouts")
    parser.add_argument("--rounds", type=int, default=3, help="turns of each contender (3)")
    parser.add_argument("--seconds", type=float, default=0.3, help="duration of each sample (0.3)")
    parser.add_argument("--data", help="where the databases are created; must be on a disk")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save all samples, in seconds per call")
    options = parser.parse_args()
    if options.rounds < 1 or not options.seconds >= 0.01:
        parser.error("give at least 1 round and at least 0.01 seconds")
    if options.data and not Path(options.data).is_dir():
        parser.error(f"--data {options.data}: no such directory")
    samples = compare(options)
    print(*markdown(samples, options), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(samples, indent=1) + "\n")


if __name__ == "__main__":
    main()
