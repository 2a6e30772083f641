"""Waiting queries and periodic commands of a simulated storage engine."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 6], ids=["writer", "readers"])
def test_run_wakes_queries_in_both_roles_and_repeats_commands(seed: int) -> None:
    report = run(seed, scenario="engine-waiting")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert min(report.faults[kind] for kind in ("woken_at_leader", "woken_at_follower", "periodic_repeated")) > 1
