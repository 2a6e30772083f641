"""Storage engines under the simulator's random delays and faults."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["engine", "engine-shards"])
@pytest.mark.parametrize("seed", range(4), ids=["plain", "transactional", "plain-readers", "transactional-readers"])
def test_each_kind_of_engine_keeps_the_invariants(scenario: str, seed: int) -> None:
    report = run(seed, scenario=scenario)

    assert report.is_good, "\n\n".join(map(str, report.failures))
