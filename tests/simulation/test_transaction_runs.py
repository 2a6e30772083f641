"""Tests that simulated runs with cross-shard transactions pass, and detect mutants."""

import pytest

from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation import run, run_many
from aegis_replication.simulation.run import save_recording


def test_a_run_with_transactions_violates_no_invariant() -> None:
    report = run(195, transactions=True)

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.transactions


@pytest.mark.long
def test_transaction_invariants_hold_when_coordinators_crash() -> None:
    report = run_many([0, 195], transactions=True, workers=1)  # 195: the leaders of two shards never spoke before

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.transactions
    assert report.faults["coordinator_died"]


@pytest.mark.long
def test_rolling_upgrade_logs_no_command_unknown_to_older_members() -> None:
    right, mistaken = run(6, transactions=True), run(6, mutant="older_member_not_checked")

    assert right.is_good, right.failures
    assert right.faults["node_upgraded"]
    assert right.transactions
    assert [each.invariant for each in mistaken.failures] == ["all members read the log"]


@pytest.mark.long
def test_serializability_violation_is_detected_and_recorded(tmp_path) -> None:
    report = run_many(range(20), mutant="read_overlooks_lock", workers=1, stop_at_first=True)

    recording = save_recording(tmp_path / "run.json", report)

    assert (recording.violation.invariant, recording.transactions) == ("strictly serializable", True)


def test_transaction_simulation_requires_at_least_two_shards() -> None:
    with pytest.raises(InvalidArgument, match="2 or more"):
        run(0, shards=1, transactions=True)


@pytest.mark.long
def test_unanswered_write_refused_by_split_is_not_counted_as_applied() -> None:
    """This seed's history is too expensive to search, so it is checked in the order of the log."""
    assert not run(75, transactions=True).failures
