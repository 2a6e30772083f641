"""Deploy random versions of a class with a range of seeds, and print a summary. `make class-versions` calls this."""

import argparse
import os
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor

from tests.class_versions.scenario import run_seed


def main() -> int:
    """Run the seeds that the arguments name, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=7, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="how many seeds; a single run prints its events")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    given = parser.parse_args()
    if min(given.runs, given.jobs) < 1:
        parser.error("give at least one run and one job")
    seeds, began, counts, failed = range(given.seed, given.seed + given.runs), time.monotonic(), Counter(), []
    with ProcessPoolExecutor(min(given.jobs, given.runs)) as pool:
        for outcome in pool.map(run_seed, seeds):
            counts += outcome.counts
            if given.runs == 1:
                print(*outcome.events, sep="\n")
            if outcome.problems:
                failed.append(outcome.seed)
                print(outcome.report(), flush=True)
    for name, number in sorted(counts.items()):
        print(f"{number:>10,}  {name}")
    verdict = f"{len(failed)} failed: {' '.join(map(str, failed))}" if failed else "all passed"
    print(f"Seeds {seeds[0]} to {seeds[-1]} in {time.monotonic() - began:.0f} s: {verdict}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
