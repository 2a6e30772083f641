"""Choose the simulated seeds that the tests play, and find a seed for every mutant whose seed no longer finds it.

    make mutants

smoke_seeds.json lists few seeds that show every kind of fault at least twice. found_by.json names what finds each
mutant: a seed, or a test ("paper/test_file::test_name"). Tests are written in by hand and kept: they cost less than a
seed, and go on finding the mutant when the simulator draws other numbers. Exit code 1 if a mutant is found by nothing,
or a kind of fault never happens.
"""

import json
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

from aegis_replication.simulation import MUTANTS, Report, run, run_many
from aegis_replication.simulation.replication import COUNTED

FOLDER = Path(__file__).parents[1] / "tests" / "simulation"
TABLE = FOLDER / "found_by.json"
SMOKE = FOLDER / "smoke_seeds.json"
SEEDS = 200
TIMES = 2  # in how many smoke seeds each kind of fault happens


def few_seeds(reports: Mapping[int, Report]) -> list[int]:
    """Seeds in which every kind of fault happens TIMES times, or as often as in all of them.

    Next comes the one that adds most for what it costs.
    """
    kinds = {seed: {kind for kind, count in report.faults.items() if count} for seed, report in reports.items()}
    found = Counter(kind for shown in kinds.values() for kind in shown)
    wanted = Counter({kind: min(TIMES, count) for kind, count in found.items()})
    chosen: list[int] = []
    while +wanted:
        best = max(kinds, key=lambda seed: sum(wanted[kind] > 0 for kind in kinds[seed]) / reports[seed].events)
        chosen.append(best)
        wanted.subtract(kinds.pop(best))
    return sorted(chosen)


def first_seed(name: str, known: Sequence[int]) -> int | None:
    """The first seed that finds the mutant: those that the tests play anyway before all others."""
    for seed in dict.fromkeys((*known, *range(SEEDS))):
        if run(seed, mutant=name).failures:
            return seed
    return None


def main() -> int:
    """Choose the smoke seeds, search for all mutants at once, and rewrite both files."""
    reports: dict[int, Report] = {}
    total = run_many(range(SEEDS), workers=2, on_report=reports.__setitem__)
    never = [kind for kind in COUNTED if not total.faults[kind]]
    smoke = few_seeds(reports)
    SMOKE.write_text(json.dumps(smoke) + "\n", encoding="utf-8")

    played = sorted(smoke, key=lambda seed: reports[seed].events)  # the quickest first
    before: dict[str, int | str] = json.loads(TABLE.read_text(encoding="utf-8"))
    after: dict[str, int | str] = {}
    missing = []
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:
        searches = {}
        for mutant in MUTANTS:
            found = before.get(mutant.name)
            if not isinstance(found, str):
                known = played if found is None else [found, *played]
                searches[mutant.name] = pool.submit(first_seed, mutant.name, known)
        for mutant in MUTANTS:
            name, found = mutant.name, before.get(mutant.name)
            if name in searches:
                found = searches[name].result()
            if found is None:
                missing.append(name)
                continue
            after[name] = found
            if found != before.get(name):
                print(f"{name}: {before.get(name, 'new')} -> {found}", flush=True)
    TABLE.write_text(json.dumps(after, indent=2) + "\n", encoding="utf-8")
    for kind in never:
        print(f"{kind}: happens in none of {SEEDS} seeds: let the simulator do it more often", file=sys.stderr)
    for name in missing:
        print(
            f"{name}: none of {SEEDS} seeds finds it: strengthen the simulator's faults, or write a test that it breaks"
            f" and name that test in {TABLE.name}",
            file=sys.stderr,
        )
    return 1 if missing or never else 0


if __name__ == "__main__":
    sys.exit(main())
