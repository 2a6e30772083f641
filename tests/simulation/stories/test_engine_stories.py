"""Threaded machines under the simulator's faults."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["engine", "engine-shards"])
def test_a_threaded_machine_keeps_the_invariants(scenario):
    report = run(3, scenario=scenario)
    assert report.is_good, "\n\n".join(map(str, report.failures))
