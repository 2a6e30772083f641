"""The machine of a shard in two-phase commit: its locks, its decisions and its snapshots."""

from itertools import count

import pytest

from aegis_replication._core.sharding.catalog_machine import shard_machine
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
    """A shard's machine with SESSION open, which gets one entry for each command."""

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


def test_what_a_transaction_read_is_held(prepared):
    assert prepared.do(Prepare(TWO, Batch((Put(b"read", b""),)), may_wait=False)) == Vote("locked")
    assert prepared.do(Prepare(TWO, READS)).verdict == "prepared"

    prepared.resolve(ONE)
    assert is_locked(prepared.do(Put(b"read", b"")))
    prepared.resolve(TWO)
    assert prepared.do(Put(b"read", b"")) == 2


def test_plain_commands_obey(prepared):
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


def test_a_range_to_be_deleted_is_locked_with_its_gaps():
    shard = Shard()
    shard.do(Put(b"b", b""))
    shard.do(Prepare(ONE, Batch((DeleteRange(b"a", b"d"),))))

    assert all(map(is_locked, [shard.do(Put(b"c", b"")), shard.ask(Get(b"b")), shard.ask(Count(b"c"))]))
    assert shard.do(Put(b"d", b"")) == 3
    shard.resolve(ONE)
    assert shard.ask(Keys()) == ([b"d"], None)


def test_the_anchor_obeys_too(prepared):
    assert is_locked(prepared.do(Commit(TWO, PART, (2,)), 2))
    assert not prepared.decide(TWO)


def test_a_number_is_closed_before_its_fate_is_told():
    anchor = Shard()

    assert not anchor.decide(ONE)

    assert anchor.do(Commit(ONE, PART, (2,)), 1) == Vote("abandoned")
    assert anchor.ask(Count()) == 0


def test_a_number_above_the_window_can_be_closed():
    anchor, far = Shard(), transaction_id(9, SESSION, 2 * WINDOW)

    assert not anchor.decide(far)

    assert anchor.do(Commit(far, PART, (2,)), 2 * WINDOW) == Vote("abandoned")


def test_a_forgotten_session_is_no_answer():
    anchor = Shard(sessions_max=1)
    anchor.do(Commit(ONE, PART, (2,)), 1)

    anchor.do(None, 0, b"t" * 16)

    assert anchor.decide(ONE)


def test_a_commit_is_remembered_until_all_know():
    anchor = Shard()
    anchor.do(Commit(ONE, PART, (2, 3)), 1)

    anchor.do(Forget(((ONE, 3), (ONE, 3))))
    assert anchor.decide(ONE)
    anchor.do(Forget(((ONE, 2),)))
    assert not anchor.machine.inner.intents.records


def test_a_late_prepare_writes_nothing_again(prepared):
    prepared.resolve(ONE)

    prepared.do(Prepare(ONE, PART), 1)
    prepared.resolve(ONE)

    assert prepared.ask(Get(b"written")) == (b"1", 1)


def test_a_restored_replica_holds_what_was_prepared(prepared):
    prepared.do(Commit(TWO, Batch((Put(b"other", b""),)), (2,)), 2)
    pieces, restored = prepared.machine.freeze(), Shard()
    prepared.resolve(ONE)

    restored.machine.restore(pieces)

    assert is_locked(restored.do(Put(b"read", b"")))
    assert restored.decide(TWO)
    restored.resolve(ONE)
    assert restored.machine.digest() == prepared.machine.digest()


def test_a_snapshot_without_locks_replaces_those_before_it(prepared):
    prepared.machine.restore(Shard().machine.freeze())

    assert prepared.do(Put(b"written", b"")) == 1


def test_the_snapshot_of_unsettled_transactions_keeps_its_bytes(prepared):
    prepared.do(Commit(TWO, Batch(()), (2,)), 2)

    assert list(prepared.machine.inner.freeze()) == [
        b"\x94\xa9key-value\x02\x01\x01",
        b"\x93\x95\x08\xc4\x1c\0\0\0\x09ssssssssssssssss\0\0\0\0\0\0\0\x01"
        b"\x93\x07\x91\x93\x05\xc4\x07written\x01\x91\x93\xc4\x04read\xc0\x00\xc3\xcd\x03\xe8\x01\x00",
        b"\x91\x92\xc4\x1c" + TWO + b"\x92\x91\x02\x00",
        b"\x94\xa9key-value\x01\x01\x00",
    ]


def test_locks_cost_only_those_who_meet_them(prepared, monkeypatch):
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
