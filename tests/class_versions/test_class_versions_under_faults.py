"""Random versions of a class are deployed and rolled back under faults, and no acknowledged outcome changes."""

import pytest

from tests.class_versions.scenario import run_seed
from tests.support.variants import long, quick


@quick("1")
@pytest.mark.parametrize("seed", [1, 2, *long(0, *range(3, 24))])
def test_final_state_matches_every_acknowledged_outcome(seed: int) -> None:
    outcome = run_seed(seed)

    assert not outcome.problems, outcome.report()
    assert outcome.counts["deploys"], outcome.counts


@pytest.mark.long
def test_seed_determines_the_run() -> None:
    assert run_seed(1) == run_seed(1)
