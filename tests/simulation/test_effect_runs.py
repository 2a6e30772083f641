"""Simulated runs in which leaders log stale, repeated and staged effects of a replicated class."""

from collections import Counter

import pytest

from aegis_replication.simulation import Cluster, run
from aegis_replication.simulation.faults.effects import FAULT_COUNTERS
from tests.simulation.machines_of_users import Dice


@pytest.mark.long
def test_runs_with_effects_cover_each_fault_and_a_rolling_upgrade() -> None:
    reports = [run(seed, scenario="effects") for seed in (17, 18, 20)]

    assert [failure for report in reports for failure in report.failures] == []
    faults = sum((Counter(report.faults) for report in reports), Counter[str]())
    assert faults.keys() >= {*FAULT_COUNTERS, "format_raised"}


def test_new_cluster_logs_effects_while_one_member_has_never_started() -> None:
    cluster = Cluster(3, seed=1, machine=Dice)
    cluster.crash("c", losing="everything")

    totals = [cluster.call(Dice.roll) for _ in range(3)]
    cluster.start("c")
    cluster.recover()

    assert totals == sorted(set(totals))
    cluster.check()
