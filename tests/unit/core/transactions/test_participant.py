"""Tests of a shard's state machine in two-phase commit: locks, decisions and snapshots."""

from itertools import count

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.transactions import participant
from aegis_replication._core.transactions.commands import Commit, Decide, Forget, Prepare, Resolve, Vote, transaction_id
from aegis_replication._core.transactions.intents import Intents
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication.log import Kind, make_entry
from aegis_replication.state_machine.base import REFUSED
from aegis_replication.state_machine.commands import (
    Batch,
    CompareAndSet,
    Condition,
    Count,
    Delete,
    DeleteRange,
    Get,
    GetMany,
    Increment,
    Keys,
    Put,
    Range,
    Take,
    encode_command,
    encode_query,
)
from aegis_replication.state_machine.sessions import WINDOW

SESSION = b"s" * 16
ONE, TWO = transaction_id(9, SESSION, 1), transaction_id(9, SESSION, 2)
READS = Batch((), (Condition(b"read", expect_version=0),))
PART = Batch((Increment(b"written"),), READS.conditions)


class Shard:
    """A shard's machine with SESSION open. Each command is applied in its own entry."""

    def __init__(self, **options):
        self.machine, self._indexes = shard_machine(**options), count(1)
        self.do(None, 0, SESSION)

    def do(self, body, sequence=0, session=b""):
        command = encode_command(SESSION if sequence else session, sequence, sequence, body)
        self.machine.check(command)
        entry = make_entry(2, 1, next(self._indexes), Kind.COMMANDS, self.machine.join([command]), count=1, stamp=1)
        return self.machine.apply(entry)[0]

    def ask(self, query):
        return self.machine.query(encode_query(query))

    def resolve(self, transaction, is_committed=True):
        self.do(Resolve(((transaction, is_committed),)))

    def decide(self, transaction):
        return self.do(Decide(((transaction, 2),)))[0]


@pytest.fixture
def prepared():
    shard = Shard()
    assert shard.do(Prepare(ONE, PART), 1) == Vote("prepared", (1,))
    return shard


def test_prepared_transaction_holds_shared_locks_on_keys_it_read(prepared):
    assert prepared.do(Prepare(TWO, Batch((Put(b"read", b""),)), may_wait=False)) == Vote("locked")
    assert prepared.do(Prepare(TWO, READS)).verdict == "prepared"

    prepared.resolve(ONE)
    assert is_locked(prepared.do(Put(b"read", b"")))
    prepared.resolve(TWO)
    assert prepared.do(Put(b"read", b"")) == 2


def test_plain_commands_and_queries_respect_transaction_locks(prepared):
    before = prepared.machine.digest()

    for key in (b"read", b"written"):
        writes = Put(key, b""), Delete(key), Take(key), Increment(key), CompareAndSet(key, b"", expect_version=0)
        for write in (*writes, DeleteRange(key, key + b"\0"), Batch(writes)):
            assert is_locked(prepared.do(write, 2)), write
    assert is_locked(prepared.do(Batch((), (Condition(b"written", expect_version=0),))))
    for query in (Get(b"written"), GetMany((b"free", b"written")), Range(), Keys(), Count()):
        assert is_locked(prepared.ask(query)), query

    assert (prepared.ask(Get(b"read")), prepared.ask(Count(b"", b"written"))) == (None, 0)
    assert prepared.machine.digest() == before


def test_prepared_range_delete_also_locks_absent_keys():
    shard = Shard()
    shard.do(Put(b"b", b""))
    shard.do(Prepare(ONE, Batch((DeleteRange(b"a", b"d"),))))

    assert all(map(is_locked, [shard.do(Put(b"c", b"")), shard.ask(Get(b"b")), shard.ask(Count(b"c"))]))
    assert shard.do(Put(b"d", b"")) == 3
    shard.resolve(ONE)
    assert shard.ask(Keys()) == ([b"d"], None)


def test_commit_on_deciding_shard_respects_locks(prepared):
    assert is_locked(prepared.do(Commit(TWO, PART, (2,)), 2))
    assert not prepared.decide(TWO)


def test_abort_decision_blocks_later_commit():
    anchor = Shard()

    assert not anchor.decide(ONE)

    assert anchor.do(Commit(ONE, PART, (2,)), 1) == Vote("abandoned")
    assert anchor.ask(Count()) == 0


def test_abort_decision_holds_for_sequence_beyond_session_window():
    anchor, far = Shard(), transaction_id(9, SESSION, 2 * WINDOW)

    assert not anchor.decide(far)

    assert anchor.do(Commit(far, PART, (2,)), 2 * WINDOW) == Vote("abandoned")


def test_commit_decision_survives_session_eviction():
    anchor = Shard(sessions_max=1)
    anchor.do(Commit(ONE, PART, (2,)), 1)

    anchor.do(None, 0, b"t" * 16)

    assert anchor.decide(ONE)


def test_commit_record_is_kept_until_all_participants_acknowledge():
    anchor = Shard()
    anchor.do(Commit(ONE, PART, (2, 3)), 1)

    anchor.do(Forget(((ONE, 3), (ONE, 3))))
    assert anchor.decide(ONE)
    anchor.do(Forget(((ONE, 2),)))
    assert not anchor.machine.inner.intents.records


def test_late_duplicate_prepare_does_not_write_twice(prepared):
    prepared.resolve(ONE)

    prepared.do(Prepare(ONE, PART), 1)
    prepared.resolve(ONE)

    assert prepared.ask(Get(b"written")) == (b"1", 1)


def test_snapshot_preserves_prepared_transactions_and_decisions(prepared):
    prepared.do(Commit(TWO, Batch((Put(b"other", b""),)), (2,)), 2)
    pieces, restored = prepared.machine.freeze(), Shard()
    prepared.resolve(ONE)

    restored.machine.restore(pieces)

    assert is_locked(restored.do(Put(b"read", b"")))
    assert restored.decide(TWO)
    restored.resolve(ONE)
    assert restored.machine.digest() == prepared.machine.digest()


def test_restoring_snapshot_without_locks_clears_existing_locks(prepared):
    prepared.machine.restore(Shard().machine.freeze())

    assert prepared.do(Put(b"written", b"")) == 1


def test_snapshot_encoding_of_unsettled_transactions_is_stable(prepared):
    prepared.do(Commit(TWO, Batch(()), (2,)), 2)

    assert list(prepared.machine.inner.freeze()) == [
        b"\x94\xa9key-value\x02\x01\x01",
        b"\x93\x95\x08\xc4\x1c\0\0\0\x09ssssssssssssssss\0\0\0\0\0\0\0\x01"
        b"\x93\x07\x91\x93\x05\xc4\x07written\x01\x91\x93\xc4\x04read\xc0\x00\xc3\xcd\x03\xe8\x01\x00",
        b"\x91\x92\xc4\x1c" + TWO + b"\x92\x91\x02\x00",
        b"\x94\xa9key-value\x01\x01\x00",
    ]


def test_lock_lookup_is_skipped_for_unlocked_keys(prepared, monkeypatch):
    looks = []
    monkeypatch.setattr(Intents, "may_block", lambda intents, footprint: looks.extend(footprint.written))
    monkeypatch.delattr(Intents, "holder")

    prepared.do(Put(b"beside a lock", b""))
    prepared.resolve(ONE, False)
    prepared.do(Put(b"beside none", b""))

    assert looks == [b"beside a lock"]


def test_a_shard_holds_a_bounded_number_of_transactions(prepared, monkeypatch):
    monkeypatch.setattr(participant, "UNSETTLED_MAX", 1)
    prepared.do(Commit(ONE, READS, (2,)))

    assert prepared.do(Prepare(TWO, READS)).status == prepared.do(Commit(TWO, READS, (2,))).status == REFUSED


def test_refusal_counts_as_a_lock_whatever_its_text_says(prepared):
    refusal = prepared.do(Put(b"read", b""))

    assert refusal.status == REFUSED
    assert refusal.detail.startswith("locked by transaction ")
    assert is_locked(refusal._replace(detail="other words"))
    assert not is_locked(refusal._replace(status=REFUSED))


def test_transaction_is_not_prepared_twice(prepared):
    assert "prepared here already" in prepared.do(Prepare(ONE, Batch((Put(b"other", b""),)))).detail


def test_commit_whose_part_fails_returns_the_error_and_commits_nothing():
    shard = Shard()
    shard.do(Put(b"written", b"no number"))

    assert shard.do(Commit(ONE, PART, (2,)), 1) == shard.do(PART)
    assert not shard.decide(ONE)
