"""Tests of the queue of requests that wait for the locks of transactions."""

from math import inf

import pytest

from aegis_replication._core.protocol.replies import reply_result
from aegis_replication._core.transactions import lock_waits
from aegis_replication._core.transactions.commands import Prepare, Vote, transaction_id
from aegis_replication._core.transactions.intents import Intent, Intents
from aegis_replication._core.transactions.lock_waits import STUCK_MS, LockWaits, decode_command
from aegis_replication._keys.footprints import locks_of
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.commands import Batch, Get, Put, encode_command, encode_query, join_commands

PART, READ = Batch((Put(b"key", b""),)), encode_query(Get(b"key"))
FIRST, SECOND = (1, 1), (2, 1)


@pytest.fixture
def waits():
    """A queue in which the read of FIRST waits for a locked key."""
    waits, holder = LockWaits(Intents()), Prepare(transaction_id(9, b"s" * 16, 1), PART)
    waits.intents.hold(Intent(holder, 1, 0), locks_of(holder))
    waits.update_ages(0)
    assert waits.queue_read(FIRST, READ, inf)
    assert not waits.take_ready([])
    return waits


def replies_to_prepare(waits, *, may_wait):
    body, replies = encode_command(b"", 0, 0, Prepare(transaction_id(9, b"s" * 16, 2), PART, may_wait)), []
    assert waits.hold_back(decode_command(body), body, SECOND, replies)
    return replies


def test_no_request_waits_for_a_stuck_lock(waits):
    waits.update_ages(STUCK_MS)

    assert [each.caller for each in waits.take_ready([])] == [FIRST]
    assert not waits.queue_read(SECOND, READ, inf)


def test_prepare_that_may_not_wait_gets_a_vote_instead_of_queueing(waits):
    assert replies_to_prepare(waits, may_wait=False) == [reply_result(SECOND, Vote("locked"))]


@pytest.mark.parametrize("limit", ["WAITERS_MAX", "WAITING_BYTES_MAX"])
def test_prepare_is_refused_when_the_queue_is_full(waits, monkeypatch, limit):
    monkeypatch.setattr(lock_waits, limit, 1)

    [(_, packet)] = replies_to_prepare(waits, may_wait=True)

    assert b"try again" in packet


def test_votes_are_counted_by_verdict(waits):
    command = encode_command(b"", 0, 0, Prepare(transaction_id(9, b"s" * 16, 2), PART))
    entry = make_entry(2, 1, 1, Kind.COMMANDS, join_commands([command]), count=1, stamp=1)

    waits.answer(entry, [SECOND], [Vote("changed")], [])

    assert waits.votes == {"changed": 1}
