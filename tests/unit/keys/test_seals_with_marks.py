"""A seal with marks tolerates the marks that its client has seen, and stops bypassing writes like any other seal."""

import pytest

from aegis_replication._core.transactions.commands import Prepare, Resolve, Vote
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication._keys.indexes.marks import UNSEALED_MS
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import index_commands as ix
from aegis_replication.state_machine.base import REFUSED
from tests.support import variants
from tests.support.machine_lab import FIRST, SECOND, STORES, MachineLab

INDEX = b"a/", b"name"
GUARD = 2, 1, *INDEX
STATUS_KEYS = ix.status_keys_of(*INDEX)
FLAGGED = b"12345678" + ix.MARKED
WITH_SEAL = FLAGGED + b"abcdefgh"
BYPASSES = [kv.Put(b"a/1", b""), kv.Rewrite(b"a/1", b""), kv.Rewrite(b"a/2", b""), kv.batch([kv.Put(b"a/2", b"")])]


def with_one_mark(store="memory", **options):
    lab = MachineLab(store, **options)
    lab.do(kv.batch([ix.RegisterIndex(*GUARD)]), kv.batch([ix.ClearMarks(*GUARD, 1, (), (b"a/", b"a0"))]))
    lab.do(kv.Put(b"a/1", b"undecodable"))
    return lab


def marks(lab):
    return lab.machine.query(kv.encode_query(ix.ReadMarks(*INDEX)))


def sealing(lab):
    return kv.batch([ix.SealWithMarks(*GUARD, marks(lab).sequence), *(kv.Put(key, WITH_SEAL) for key in STATUS_KEYS)])


def statuses(lab):
    return {lab.items()[key][0] for key in STATUS_KEYS}


@pytest.mark.parametrize("store", STORES)
def test_seal_keeps_the_marks_that_it_tolerates(store):
    lab = with_one_mark(store)
    assert not lab.do(kv.batch([ix.SealIndex(*GUARD)]))

    assert lab.do(sealing(lab))

    assert (marks(lab).keys, marks(lab).is_sealed) == ((b"a/1",), True)


@pytest.mark.parametrize("key", [b"a/1", b"a/2"])
def test_seal_fails_with_a_newer_mark(key):
    lab = with_one_mark()
    outdated = sealing(lab)

    assert lab.do(kv.Put(key, b""), outdated).failed == 0
    assert not marks(lab).is_sealed


def test_seal_fails_for_an_index_that_is_not_registered():
    assert MachineLab().do(kv.batch([ix.SealWithMarks(*GUARD, 9)])).failed == 0


@variants.quick("write2-disk")
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("write", BYPASSES)
def test_shard_refuses_a_bypassing_write_until_it_is_unsealed(store, write):
    lab = with_one_mark(store)
    lab.do(sealing(lab))
    before = lab.items()

    assert lab.do(write).status == REFUSED
    assert lab.items() == before
    assert not lab.do(sealing(lab))

    unseal = ix.UnsealIndex(*GUARD, lab.state.marks.get(*INDEX).unsealing)
    assert lab.do(kv.batch([*map(ix.FlagStatus, STATUS_KEYS), unseal]), write)
    assert statuses(lab) == {FLAGGED}


@variants.quick("write2-disk")
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("write", BYPASSES)
def test_bypassing_write_removes_the_seal_without_shards(store, write):
    lab = with_one_mark(store, is_shard=False)

    assert lab.do(sealing(lab), write)

    assert (statuses(lab), marks(lab).is_sealed) == ({FLAGGED}, False)
    assert not lab.do(sealing(lab))
    lab.now_ms += UNSEALED_MS
    assert lab.do(sealing(lab))


def test_write_with_its_entries_leaves_the_seal():
    lab = with_one_mark()

    assert lab.do(sealing(lab), kv.batch([kv.Rewrite(b"a/1", b""), ix.Indexed(b"a/1", 2, INDEX[1:])]))

    assert (statuses(lab), marks(lab).is_sealed) == ({WITH_SEAL}, True)


@pytest.mark.parametrize("store", STORES)
def test_prepared_seal_locks_the_records_until_it_takes_effect(store):
    lab = with_one_mark(store)

    assert lab.do(Prepare(FIRST, sealing(lab))).verdict == "prepared"

    assert is_locked(lab.do(kv.Put(b"a/2", b"")))
    lab.do(Resolve(((FIRST, True),)))
    assert lab.do(Prepare(SECOND, kv.batch([kv.Put(b"a/2", b"")]))) == Vote("locked")


def test_seal_waits_for_a_prepared_bypassing_write_and_then_fails():
    lab = with_one_mark()
    seal = sealing(lab)
    lab.do(Prepare(FIRST, kv.batch([kv.Put(b"a/2", b"")])))

    assert is_locked(lab.do(seal))
    assert lab.do(Resolve(((FIRST, True),)), seal).failed == 0


def test_lift_removes_the_seal_from_the_status_keys():
    lab = with_one_mark()

    lab.do(sealing(lab), kv.Lift(1_000))

    assert statuses(lab) == {FLAGGED}
