"""Replays, halts and backups of a simulated storage engine."""

import pytest

from aegis_replication.simulation import run


@pytest.mark.long
@pytest.mark.parametrize(("seed", "fault"), [(2, "long_replay"), (1, "shard_halted"), (3, "backup_ahead_of_engine")])
def test_each_episode_keeps_the_invariants(seed: int, fault: str) -> None:
    report = run(seed, scenario="engine-operations")

    assert report.is_good, "\n\n".join(map(str, report.failures))
    assert report.faults[fault]
