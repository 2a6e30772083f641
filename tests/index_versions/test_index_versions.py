"""Three versions of an application, with different indexes, get SQLite's results through deploys and rollbacks."""

from functools import cache

import pytest

from tests.index_versions.mutants import MUTANTS, patch_for
from tests.index_versions.scenario import run_seed
from tests.support.variants import long

SITUATIONS = [
    "lookups (live)",
    "raw puts",
    "builds of new indexes",
    "rivals' put (live)",
    "contests that began at a seal with marks",
]

played = cache(run_seed)


@pytest.mark.parametrize("seed", [0, *long(*range(1, 24))])
def test_versions_side_by_side_match_sqlite(seed: int) -> None:
    outcome = played(seed)

    assert not outcome.problems, outcome.report()
    assert all(outcome.counts[name] for name in SITUATIONS), outcome.counts


@pytest.mark.long
@pytest.mark.parametrize("name", MUTANTS)
def test_rivals_of_the_mover_detect_the_mutant(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*patch_for(name))

    problems = (problem for seed in range(6) for problem in run_seed(seed).problems)

    assert any("AssertionError: the moving address" in each for each in problems), "seeds 0 to 5 have missed it"


@pytest.mark.parametrize("seed", long(0, 1, 2))
def test_instances_of_one_version_match_sqlite(seed: int) -> None:
    outcome = run_seed(seed, one_version=True)

    assert not outcome.problems, outcome.report()


@pytest.mark.long
def test_seed_determines_the_run() -> None:
    assert played(0) == run_seed(0)
