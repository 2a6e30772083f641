"""Random versions of a class are deployed and rolled back under faults, and no acknowledged outcome changes."""

from functools import cache

import pytest

from tests.class_versions.scenario import run_seed
from tests.support.variants import long, quick

played = cache(run_seed)


@quick("1")
@pytest.mark.parametrize("seed", [1, 2, *long(0, *range(3, 24))])
def test_final_state_matches_every_acknowledged_outcome(seed: int) -> None:
    outcome = played(seed)

    assert not outcome.problems, outcome.report()
    assert outcome.counts["deploys"], outcome.counts


@pytest.mark.long
def test_seed_determines_the_run() -> None:
    assert played(1) == run_seed(1)
