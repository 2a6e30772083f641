"""Replays, halts and backups of a simulated storage engine."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize(("seed", "fault"), [(2, "long_replay"), (1, "shard_halted"), (3, "backup_ahead_of_engine")])
def test_each_episode_keeps_the_invariants(seed: int, fault: str) -> None:
    report = run(seed, scenario="engine-operations")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.faults[fault]


@pytest.mark.long
def test_final_states_are_compared_after_the_followers_tasks_have_ended() -> None:
    assert not run(3102928, scenario="engine-operations").failures


@pytest.mark.long
def test_a_crashed_leaders_last_heartbeat_does_not_delay_the_election() -> None:
    assert not run(3103077, scenario="engine-operations").failures
