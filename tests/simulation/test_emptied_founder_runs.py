"""Simulated runs in which an emptied initial voter returns with its list of peers."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.parametrize("seed", [0, 1], ids=["holder is silent", "holder dials"])
def test_emptied_founder_that_waits_for_all_loses_nothing(seed: int) -> None:
    report = run(seed, scenario="emptied-founder")

    assert report.failures == ()
    assert report.faults["founder_emptied"] == 1


@pytest.mark.parametrize(("seed", "mutant"), [(0, "founder_awaits_one_peer"), (1, "founder_relies_on_refusal")])
def test_mutant_loses_a_write(seed: int, mutant: str) -> None:
    assert [each.invariant for each in run(seed, mutant=mutant).failures] == ["leader completeness"]
