"""Tests of stray votes and of aborts in TwoPhaseCommit."""

import pytest

from aegis_replication._core.transactions.atomic_commit import AbortRequest, PrepareResponse, TwoPhaseCommit


@pytest.mark.parametrize(("transaction", "participant"), [("other", "a"), ("t", "stranger")])
def test_vote_of_another_transaction_or_participant_does_not_count(transaction, participant):
    commit = TwoPhaseCommit("t", {"a": ["key"]})

    commit.take(PrepareResponse(transaction, participant, True))

    assert commit.state == "preparing"


def test_abort_is_sent_to_the_participants():
    commit = TwoPhaseCommit("t", {"a": ["key"]})

    commit.abort()

    assert commit.messages() == {"a": AbortRequest("t")}
