"""Simulated runs with transactions over shards pass with the right code, and find a mistake."""

import pytest

from aegis_replication.errors import InvalidArgument
from aegis_replication.simulation import run, run_many
from aegis_replication.simulation.recording import save_recording


def test_a_run_with_transactions_violates_no_invariant() -> None:
    report = run(195, transactions=True)

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.transactions


@pytest.mark.long
def test_transactions_keep_their_promises_under_faults() -> None:
    report = run_many([0, 195], transactions=True, workers=1)  # 195: the leaders of two shards never spoke before

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.transactions
    assert report.faults["coordinator_died"]


@pytest.mark.long
def test_an_older_program_meets_no_command_that_it_cannot_read() -> None:
    right, mistaken = run(6, transactions=True), run(6, mutant="older_member_not_checked")

    assert right.is_good, right.failures
    assert right.faults["node_upgraded"]
    assert right.transactions
    assert [each.invariant for each in mistaken.failures] == ["all members read the log"]


@pytest.mark.long
def test_a_read_that_fits_no_serial_order_is_found_and_recorded(tmp_path) -> None:
    report = run_many(range(20), mutant="read_overlooks_lock", workers=1, stop_at_first=True)

    recording = save_recording(tmp_path / "run.json", report)

    assert (recording.violation.invariant, recording.transactions) == ("strictly serializable", True)


def test_transactions_over_one_shard_are_refused() -> None:
    with pytest.raises(InvalidArgument, match="2 or more"):
        run(0, shards=1, transactions=True)


@pytest.mark.long
def test_an_unanswered_write_that_a_split_refused_is_not_taken_as_applied() -> None:
    """The history of this seed is too expensive to search, so the order of the log is its witness."""
    assert not run(75, transactions=True).failures
