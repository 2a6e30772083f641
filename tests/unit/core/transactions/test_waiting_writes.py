"""Tests of a write that a shard's machine has refused because of a lock."""

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.transactions.commands import Prepare, Resolve, transaction_id
from aegis_replication._core.transactions.lock_waits import LockWaits, decode_command
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.commands import Batch, Put, encode_command, join_commands
from tests.support.merged_shards import apply

PUT, WRITER = Put(b"key", b""), (1, 1)
HOLDER, OTHER = (transaction_id(9, b"s" * 16, sequence) for sequence in (1, 2))
RESOLVE = Resolve(((HOLDER, True),))
ENTRY = make_entry(2, 1, 1, Kind.COMMANDS, join_commands([encode_command(b"", 0, 0, PUT)]), count=1, stamp=1 << 16)


@pytest.fixture
def machine():
    """A shard in which HOLDER locks the key that ENTRY writes."""
    apply(machine := shard_machine(), Prepare(HOLDER, Batch((PUT,))))
    return machine


@pytest.fixture
def waits(machine):
    return LockWaits(machine.inner.intents)


def test_write_waits_unanswered_until_its_key_is_released(machine, waits):
    waits.answer(ENTRY, [WRITER], machine.apply(ENTRY), replies := [])
    assert waits.take_ready(replies) == replies == []

    apply(machine, RESOLVE)

    assert [each.caller for each in waits.take_ready(replies)] == [WRITER]


def test_write_resumes_if_its_key_was_released_before_it_was_queued(machine, waits):
    results = machine.apply(ENTRY)
    apply(machine, RESOLVE)
    waits.take_ready([])

    waits.answer(ENTRY, [WRITER], results, [])

    assert [each.caller for each in waits.take_ready([])] == [WRITER]


@pytest.mark.parametrize(("key", "is_held"), [(b"key", True), (b"other", False)])
def test_prepare_queues_only_behind_a_write_of_the_same_key(machine, waits, key, is_held):
    waits.answer(ENTRY, [WRITER], machine.apply(ENTRY), [])
    body = encode_command(b"", 0, 0, Prepare(OTHER, Batch((Put(key, b""),))))

    assert waits.hold_back(decode_command(body), body, (1, 2), []) == is_held
