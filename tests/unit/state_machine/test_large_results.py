"""A machine with its own storage stores a large result once, in a row of its own."""

import pytest

from aegis_replication.errors import StorageError
from aegis_replication.log import EntryId
from aegis_replication.state_machine.sessions import IDLE_MS
from tests.support.large_results import SESSION, apply, opened, opening, repeat


def with_results(format=16):
    machine = opened()
    apply(machine, opening(), repeat(1, "a"), repeat(2, "b", 20), repeat(3, "c"), format=format)
    return machine


def retried(machine):
    """Return the first letter of each remembered result. A command that runs again gives an x."""
    return "".join(result[0] for result in apply(machine, *(repeat(each, "x") for each in (1, 2, 3))))


def test_a_later_commit_does_not_write_a_large_result_again():
    for machine in (first := with_results()), opened(first.own.rows):
        apply(machine, repeat(4, "d", 1))

        assert [*machine.own.changed] == [SESSION]
        assert len(machine.own.changed[SESSION]) < 100


@pytest.mark.parametrize("format", [15, 16])
def test_a_restart_finds_all_results_and_their_sizes(format):
    machine = with_results(format)

    restarted = opened(machine.own.rows)

    assert (restarted.digest(), restarted.result_bytes) == (machine.digest(), machine.result_bytes)
    assert retried(restarted) == retried(opened(restarted.own.rows)) == "abc"


def test_entries_of_the_previous_format_write_the_rows_of_that_format():
    [(key, row)] = with_results(15).own.rows.items()

    assert (key, row[:1]) == (SESSION, b"\x93")


@pytest.mark.parametrize("restarts", [False, True])
def test_the_row_of_a_result_goes_when_its_client_confirms_it_or_is_forgotten(restarts):
    machine = opened(with_results().own.rows) if restarts else with_results()

    apply(machine, repeat(4, "d", 1, floor=2))
    assert len(machine.own.rows) == 2
    apply(machine, opening(other := bytes(16)), at_ms=2 * IDLE_MS)
    assert [*machine.own.rows] == [other]


def test_a_session_that_is_opened_again_within_one_commit_stores_its_new_result():
    machine = with_results()

    apply(machine, opening(), repeat(1, "z"), at_ms=2 * IDLE_MS)

    assert retried(opened(machine.own.rows)) == "zxx"


def test_results_from_a_snapshot_survive_the_next_commit_and_a_restart():
    machine = with_results()

    machine.restore_at([*machine.freeze()], EntryId(1, 1))

    assert retried(opened(machine.own.rows)) == retried(machine) == retried(opened(machine.own.rows)) == "abc"


def test_a_machine_that_has_lost_the_row_of_a_result_is_refused():
    with pytest.raises(StorageError, match="the row of one of its results is missing"):
        opened({SESSION: with_results().own.rows[SESSION]})
