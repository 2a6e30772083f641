"""The command line of the scenarios that run with a range of seeds."""

import argparse
import os
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial


def run_seeds(run_seed, description: str, **flags: str | dict) -> int:
    """Run the seeds that the arguments name, and return the exit code.

    `flags` describes the options of `run_seed`: a switch by its help text, and any other by arguments for argparse.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--seed", type=int, default=7, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="how many seeds; a single run prints its events")
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    for name, flag in flags.items():
        options = {"action": "store_true", "help": flag} if isinstance(flag, str) else flag
        parser.add_argument(f"--{name.replace('_', '-')}", **options)
    given = parser.parse_args()
    if min(given.runs, given.jobs) < 1:
        parser.error("give at least one run and one job")
    run = partial(run_seed, **{name: getattr(given, name) for name in flags})
    seeds, began, counts, failed = range(given.seed, given.seed + given.runs), time.monotonic(), Counter(), []
    with ProcessPoolExecutor(min(given.jobs, given.runs)) as pool:
        for done, outcome in enumerate(pool.map(run, seeds), 1):
            counts += outcome.counts
            if given.runs == 1:
                print(*outcome.events, sep="\n")
            if outcome.problems:
                failed.append(outcome.seed)
                print(outcome.report(), flush=True)
            if done % 10 == 0:
                left = (time.monotonic() - began) * (given.runs - done) / done
                print(f"{done} of {given.runs} seeds, {len(failed)} failed, {left:.0f} s left", flush=True)
    for name, number in sorted(counts.items()):
        print(f"{number:>10,}  {name}")
    verdict = f"{len(failed)} failed: {' '.join(map(str, failed))}" if failed else "all passed"
    print(f"Seeds {seeds[0]} to {seeds[-1]} in {time.monotonic() - began:.0f} s: {verdict}")
    return int(bool(failed))
