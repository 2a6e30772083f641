"""Simulated runs in which a command of a replicated class blocks each leader that runs it."""

import pytest

from aegis_replication.simulation import run
from tests.support import variants

SLOW_CALLS = 3  # in each run


@pytest.mark.long
def test_slow_calls_commit_although_they_depose_leaders() -> None:
    reports = [run(seed, scenario="slow-commands") for seed in (0, 3)]

    assert [failure for report in reports for failure in report.failures] == []
    assert all(report.faults["leader_blocked"] > SLOW_CALLS for report in reports)


@variants.quick("no_patience_after_block-a slow call is acknowledged after a few runs")
@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [
        ("blocked_report_ignored", "members wait out a reported block"),
        ("no_patience_after_block", "a slow call is acknowledged after a few runs"),
    ],
)
def test_mutant_of_patience_breaks_its_invariant(mutant: str, invariant: str) -> None:
    broken = {failure.invariant for seed in (0, 1, 3) for failure in run(seed, mutant=mutant).failures}

    assert invariant in broken
