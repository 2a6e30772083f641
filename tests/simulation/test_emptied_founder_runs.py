"""Simulated runs in which an emptied initial voter returns with `wait_for_all_founders`."""

from aegis_replication.simulation import run


def test_emptied_founder_that_waits_for_all_loses_nothing() -> None:
    report = run(0, scenario="emptied-founder")

    assert report.failures == ()
    assert report.faults["founder_emptied"] == 1


def test_emptied_founder_that_waits_for_one_peer_loses_a_write() -> None:
    assert [each.invariant for each in run(0, mutant="founder_awaits_one_peer").failures] == ["leader completeness"]
