"""Compare random statements in plain SQLite, one shard and four, and print the counts. `make statements` calls this."""

import argparse
import logging
import sys
from collections import Counter

import pytest

from tests.support import compared_sql
from tests.support.compared_sql import NEEDLESS, STATEMENTS, WRONG, compare
from tests.support.sqlite_clusters import _engines_in_virtual_time
from tests.support.virtual_nodes import _nodes_in_virtual_time
from tests.support.virtual_time import run
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time

PER_SCHEMA = 200
FAULTS_SHOWN = 10


def main():
    """Run the statements that the arguments ask for, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--seed", type=int, default=7, help=f"that of the first schema. Each has {PER_SCHEMA} statements"
    )
    parser.add_argument("--statements", type=int, default=2000)
    given = parser.parse_args()
    logging.disable()
    _nodes_in_virtual_time.__wrapped__(patches := pytest.MonkeyPatch())
    _wall_clock_in_virtual_time.__wrapped__(patches)
    _engines_in_virtual_time.__wrapped__(patches, None)
    counts, seed = Counter(), given.seed
    while (left := given.statements - counts[STATEMENTS]) > 0:
        found = run(compare(seed, min(left, PER_SCHEMA)))
        for fault in found.faults[: max(FAULTS_SHOWN - counts[WRONG] - counts[NEEDLESS], 0)]:
            print(fault, end="\n\n")
        counts += found.counts
        print(f"Seeds {given.seed} to {seed}: {summary(counts)}", flush=True)
        seed += 1
    return int(bool(counts[WRONG] + counts[NEEDLESS]))


def summary(counts):
    """Return all counts in one line."""
    names = STATEMENTS, compared_sql.NAMING, compared_sql.ACCEPTED, compared_sql.REFUSED, WRONG, NEEDLESS
    listed = ", ".join(f"{counts[name]:,} {name}" for name in names)
    return f"{listed}; {counts[compared_sql.SKIPPED]:,} more were invalid or too slow in plain SQLite"


if __name__ == "__main__":
    sys.exit(main())
