"""Update the seeds that the simulation tests use. Only a seed that no longer works is replaced.

    make mutants                        # all mutants, and the smoke seeds
    make mutants MUTANTS="half_wins"    # only these mutants

found_by.json names what finds each mutant: a seed, or a test ("paper/test_file::test_name"). Tests are entered by hand,
and are better: they are cheaper, and don't depend on the simulator's random draws. smoke_seeds.json lists seeds that
together cover every kind of fault. The exit code is 1 if no seed finds a mutant, or a kind of fault never happens.
"""

import json
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from pathlib import Path

from aegis_replication.simulation import MUTANTS, Report
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.replication import FAULT_COUNTERS
from aegis_replication.simulation.run import run_seed
from aegis_replication.simulation.scenarios import select

FOLDER = Path(__file__).parents[1] / "tests" / "simulation"
TABLE = FOLDER / "found_by.json"
SMOKE = FOLDER / "smoke_seeds.json"
SEEDS = 200


def main(names: Sequence[str]) -> int:
    """Update the seeds of the named mutants, or all seeds if there are no names."""
    known = [mutant.name for mutant in MUTANTS]
    if unknown := sorted({*names} - {*known}):
        sys.exit(f"unknown mutants: {', '.join(unknown)}; see `aegis simulate --mutant list`")
    table = read_table()
    wanted = [name for name in names or known if not isinstance(table.get(name), str)]
    problems = []
    _write_table(table)
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:
        smoke = None if names else pool.submit(_update_smoke_seeds)
        for name, seed in zip(wanted, pool.map(find_seed, wanted), strict=True):
            print(f"{name}: {table.get(name, 'new')} -> {seed}", flush=True)
            if seed is None:
                problems.append(f"{name}: no seed finds it: add a fault, or name a test in {TABLE.name}")
            elif seed != table.get(name):
                table[name] = seed
                _write_table(table)  # an interrupted search keeps its results
        if smoke is not None:
            problems += [f"{kind}: happens in no seed: inject it more often" for kind in smoke.result()]
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


def read_table() -> dict[str, int | str]:
    """Return the seed or test that finds each mutant."""
    table: dict[str, int | str] = json.loads(TABLE.read_text(encoding="utf-8"))
    return table


def find_seed(name: str) -> int | None:
    """Return a seed that fails with the mutant and passes without it, or None.

    The recorded seed is tried first, then the seeds that find the most other mutants.
    """
    table = read_table()
    options = select(None, mutant=name, machine=None, shards=None, transactions=False, crdt=False)
    proven = [found for found, _ in Counter(table.values()).most_common()]
    for seed in dict.fromkeys((table.get(name), *proven, *range(SEEDS))):
        if isinstance(seed, int) and run_seed(seed, options).failures:
            _passing_run(seed, options._replace(mutant=None))
            return seed
    return None


def smoke_runs() -> Iterator[tuple[int, Report]]:
    """Run the recorded smoke seeds, then other seeds until every kind of fault has happened or SEEDS is reached."""
    recorded = json.loads(SMOKE.read_text(encoding="utf-8"))
    missing = set(FAULT_COUNTERS)
    for seed in dict.fromkeys((*recorded, *range(SEEDS))):
        if missing or seed in recorded:
            report = _passing_run(seed, Options("replication"))
            missing -= _kinds(report)
            yield seed, report


@cache
def _passing_run(seed: int, options: Options) -> Report:
    """Return the report of a run without a mutant. Raises AssertionError if the run fails."""
    report = run_seed(seed, options)
    assert report.is_good, "\n".join((f"seed {seed} fails with {options}", *map(str, report.failures)))
    return report


def _kinds(report: Report) -> set[str]:
    """Return the kinds of faults that happened in a run."""
    return {kind for kind, count in report.faults.items() if count}


def _update_smoke_seeds() -> list[str]:
    """Record a small set of seeds that covers each kind of fault twice if possible. Returns the kinds not covered."""
    covered: Counter[str] = Counter()
    chosen = []
    for seed, report in smoke_runs():
        if any(covered[kind] < 2 for kind in _kinds(report)):
            chosen.append(seed)
            covered.update(_kinds(report))
    SMOKE.write_text(json.dumps(chosen) + "\n", encoding="utf-8")
    return [kind for kind in FAULT_COUNTERS if not covered[kind]]


def _write_table(table: dict[str, int | str]) -> None:
    """Write the entries of existing mutants. The file is replaced atomically, because the workers read it."""
    entries = {mutant.name: table[mutant.name] for mutant in MUTANTS if mutant.name in table}
    temporary = TABLE.with_suffix(".tmp")
    temporary.write_text(json.dumps(entries, indent=2) + "\n", encoding="utf-8")
    temporary.replace(TABLE)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
