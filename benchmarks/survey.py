"""Time each feature beside a baseline that does the same work, on a small and a large input.

    python benchmarks/survey.py [NAME ...] [--main] [--list] [--scale 1] [--seed 1] [--rounds 3]

A name is that of a subject, such as `files`, or of a row, such as `files.export`. Without any, all rows run. Those of
`--main` take three to four minutes. Prints a Markdown table.

A feature and its baseline take turns, and each figure is the median of the rounds. A ratio is the feature's time
divided by the baseline's, so one that rises with the input shows a cost that grows too fast. CPU time is that of the
client and all nodes, and a busy machine changes it less than the clock. A wrong result ends the survey.

Needs Linux and `make bench-peers`. To measure another version, run this file with that version's Python.
"""

import argparse
import sys
from dataclasses import replace
from importlib import import_module
from random import Random
from typing import Any

from helpers.survey.rows import Row, Subject, WrongResult
from helpers.survey.timing import compare

SUBJECTS = "sql", "requests", "orm", "transactions", "files", "operations", "keys", "command_line", "libraries"

# The rows of docs/performance.md.
MAIN_NAMES = (
    *("sql.insert_list", "sql.select_all", "requests.method", "requests.pydantic_argument", "requests.pydantic_result"),
    *("orm.upsert", "orm.select", "orm.rebuild", "transactions.one_shard", "transactions.four_shards"),
    *("files.restore", "files.export", "files.sql", "operations.split", "operations.repair"),
    *("command_line.get", "command_line.list", "command_line.import", "libraries.text_delta"),
)
SCALE_MAX = 2  # above it, some inputs exceed the limit of a request
HEADING = (
    "| Feature | Baseline | Inputs | Time in ms | Ratio by the clock | Ratio of CPU time |\n"
    "| --- | --- | --- | ---: | ---: | ---: |"
)


def choose(names: list[str]) -> list[Subject]:
    """Return the named subjects and rows. Only their modules are imported, since each needs other packages."""
    chosen, unknown = [], {*names}
    for name in SUBJECTS:
        if any(each.partition(".")[0] == name for each in names):
            subject = import_module(f"helpers.survey.{name}").subject
            chosen.append(replace(subject, rows=[row for row in subject.rows if name in names or row.name in names]))
            unknown -= {name, *(row.name for row in subject.rows)}
    if unknown:
        sys.exit(f"no subject or row is called {', '.join(sorted(unknown))}: see --list")
    return chosen


def scaled(row: Row, scale: float) -> list[int]:
    """Return the sizes of a row's inputs. The numbers of callers stay."""
    return [size if row.unit in ("", "callers") else max(round(scale * size), 1) for size in row.sizes]


def rounded(value: float) -> str:
    """Return a number with two significant digits, or with all of its whole ones."""
    return f"{value:,.0f}" if value >= 9.95 else f"{value:#.2g}"


def line_of(row: Row, setup: Any, options: argparse.Namespace) -> str:
    """Measure a row, and return its line of the table."""
    sizes, random = scaled(row, options.scale), Random(f"{options.seed} {row.name}")
    found = [compare(row, setup, size, random, options.rounds) for size in sizes]
    inputs = f"{'; '.join(f'{size:,}' for size in sizes)} {row.unit}" if row.unit else ""
    columns = zip(*((1000 * each.seconds, each.clock_ratio, each.cpu_ratio) for each in found))
    return f"| {' | '.join([row.title, row.beside, inputs, *('; '.join(map(rounded, each)) for each in columns)])} |"


def survey(subjects: list[Subject], options: argparse.Namespace) -> None:
    """Measure the rows of some subjects, and print the table. Exits at a wrong result."""
    rows = [row for subject in subjects for row in subject.rows]
    print(HEADING, flush=True)
    for subject in subjects:
        with subject.setup() as setup:
            for row in subject.rows:
                print(f"{rows.index(row) + 1} of {len(rows)}: {row.name}", file=sys.stderr, flush=True)
                try:
                    print(line_of(row, setup, options), flush=True)
                except WrongResult as error:
                    sys.exit(f"{row.name} has a wrong result: {error}")


def main() -> None:
    """Run the survey with the options of the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="subjects or rows; default: all")
    parser.add_argument("--main", action="store_true", help="choose the rows of docs/performance.md")
    parser.add_argument("--list", action="store_true", help="only print the names of the rows")
    parser.add_argument("--scale", type=float, default=1.0, help=f"a factor for all sizes, up to {SCALE_MAX} (1)")
    parser.add_argument("--seed", type=int, default=1, help="of the inputs (1)")
    parser.add_argument("--rounds", type=int, default=3, help="of each row and size (3)")
    options = parser.parse_args()
    if not 0 < options.scale <= SCALE_MAX or options.rounds < 1:
        parser.error(f"give a --scale above 0 and up to {SCALE_MAX}, and at least one round")
    subjects = choose([*options.names, *(MAIN_NAMES if options.main else ())] or [*SUBJECTS])
    if options.list:
        print(*(f"{row.name:32}{row.title}" for subject in subjects for row in subject.rows), sep="\n")
    else:
        survey(subjects, options)


if __name__ == "__main__":
    main()
