"""Simulated runs reach quiescent shards, and their trace shows the items of coalesced heartbeats."""

import pytest

from aegis_replication._core.consensus.messages import Heartbeat, Heartbeats
from aegis_replication.simulation import run
from aegis_replication.simulation.trace import describe


@pytest.mark.long
def test_run_deposes_quiescent_leaders_and_replays_their_heartbeats() -> None:
    report = run(18, scenario="quiet-shards")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert all(report.faults[kind] for kind in ("quiescent_leader_lost", "coalesced_replayed"))


def test_trace_shows_each_coalesced_heartbeat_as_an_append_of_its_group() -> None:
    items = [Heartbeat(group, 3, 7, 1) for group in range(2, 10)]

    line = describe(("group", 0, Heartbeats(items)))

    assert all(describe(("group", item.group, item.as_append())) in line for item in items)
