"""Simulated runs in which a voter starts on an old copy of its directory."""

import pytest

from aegis_replication.simulation import run

SEED = 4


def test_old_copy_elects_nobody_until_a_voter_with_the_write_returns() -> None:
    report = run(SEED, scenario="old-copy")

    assert report.failures == ()
    assert report.faults["vote_below_floor"]


@pytest.mark.parametrize(
    ("mutant", "invariant"),
    [("old_copy_elects", "leader completeness"), ("floor_of_majority", "every voter holds the floor")],
)
def test_mutant_breaks_its_invariant(mutant: str, invariant: str) -> None:
    assert [failure.invariant for failure in run(SEED, mutant=mutant).failures] == [invariant]
