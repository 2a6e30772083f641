"""Explore one scenario of the Raft core, and print the size of the search and the shortest trace of any violation."""

import gc
import sys
from argparse import ArgumentParser
from contextlib import nullcontext

from aegis_replication.errors import InvalidArgument
from tests.exploration.explorer import STATES_MAX, Explorer
from tests.exploration.mutants import find
from tests.exploration.scenarios import SCENARIOS


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if the search is complete, and has found no violation."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=SCENARIOS, metavar="SCENARIO", help=f"one of {', '.join(SCENARIOS)}")
    parser.add_argument("--mutant", help="a bug to inject, from mutants.py or `aegis simulate --mutant list`")
    parser.add_argument("--states", type=int, default=STATES_MAX, help="the number of states at which to give up")
    options = parser.parse_args(arguments)
    if not __debug__:
        parser.error("the checks are assertions, so run Python without -O and PYTHONOPTIMIZE")
    try:
        mutation = find(options.mutant).applied() if options.mutant else nullcontext()
    except InvalidArgument as error:
        parser.error(str(error))
    with mutation:
        result = Explorer(SCENARIOS[options.scenario]).explore(options.states)
    verdict = "VIOLATION" if result.trace else "complete" if result.is_complete else "unfinished"
    print(f"{options.scenario}: {verdict}, {result.states:,} states", *result.trace, sep="\n  ")
    return 0 if result.is_complete else 1


if __name__ == "__main__":
    gc.set_threshold(50_000, 10, 10)  # most objects stay until the end
    sys.exit(main())
