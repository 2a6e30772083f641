"""A key whose ttl has ended is absent for every write, and a Rewrite keeps the expiry of any other."""

from random import Random

import pytest

from aegis_replication._core.transactions.commands import Commit, Prepare, Resolve, Vote
from aegis_replication._keys.coordination.state import EXPIRING
from aegis_replication.log import FORMAT_INDEXES
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import txn
from aegis_replication.state_machine.base import LEASE_NOT_FOUND
from aegis_replication.state_machine.coordination import EXPIRY, Grant, Revoke, Tick
from aegis_replication.state_machine.index_commands import CheckMarks, RegisterIndex
from tests.support import variants
from tests.support.machine_lab import FIRST, SECOND, STORES, MachineLab

IS_FIVE = kv.Condition(b"k", b"5")
OPERATIONS = [
    kv.Put(b"k", b"1"),
    kv.Store(b"k", b"1", 0, 50),
    kv.Increment(b"k"),
    kv.IncrementExpiring(b"k", 1, 50),
    kv.UpdateFields(b"k", (), ((b"n", 1),), 99),
    kv.Touch(b"k", 50),
    kv.Take(b"k"),
    kv.Delete(b"k"),
    kv.CompareAndSet(b"k", b"1", None, 0),
    kv.CompareAndSet(b"k", b"1", b"5"),
    kv.CompareAndStore(b"k", b"1", None, 0, 0, 50),
    kv.Rewrite(b"k", b"1", ttl_ms=50),
    kv.DeleteRange(b"", None),
    kv.DeleteRange(b"k", None, 1),
    kv.CheckRange(0, 0, b"k", b"l", 1, 99),
    kv.CheckRange(0, 0, b"k", b"l", 0, 0),
]
BATCHES = [kv.batch([each]) for each in OPERATIONS] + [kv.batch([kv.Put(b"z", b"")], [IS_FIVE])]
TXNS = [
    txn.Txn((txn.Write(txn.ALWAYS, b"k", b"1", None),)),
    txn.Txn((txn.Remove(txn.ALWAYS, b"", None, True),)),
    txn.Txn((txn.Read(txn.ALWAYS, b"k", b"l"), txn.Write(txn.ALWAYS, b"z", b""))),
]
COMMANDS = [
    *OPERATIONS,
    *BATCHES,
    *TXNS,
    *(Prepare(FIRST, each) for each in BATCHES),
    *(Commit(FIRST, each, (2,)) for each in BATCHES),
]


def with_ended_key(store="memory", **options):
    """Return a machine in which the ttl of `k` has just ended, between two keys that live on."""
    lab = MachineLab(store, **options)
    lab.do(kv.Store(b"a", b"", 0, 101), kv.Store(b"k", b"5", 0, 100), kv.Put(b"m", b""))
    lab.now_ms += 100
    return lab


def work_of(lab, command):
    return sum(lab.machine.apply_in_steps(lab.entry(command)))


@pytest.mark.promise("A key whose ttl has ended is absent")
@pytest.mark.parametrize("store", STORES)
def test_command_has_the_same_effect_on_an_ended_key_as_after_its_tick(store):
    for command in COMMANDS:
        late, prompt = (with_ended_key(store, is_shard=command not in TXNS) for _ in range(2))
        revision = late.state.revision

        assert late.do(command) == prompt.do(Tick(1, 0), command), command
        assert late.changes(revision)[0] == (b"k", EXPIRY), command
        assert list(late.machine.comparable_pieces()) == list(prompt.machine.comparable_pieces()), command


def test_key_counts_until_the_last_millisecond_of_its_ttl():
    lab = with_ended_key()
    lab.now_ms -= 1

    assert lab.do(kv.Increment(b"k")) == 6


def test_entry_of_an_earlier_format_still_uses_an_ended_key():
    lab = with_ended_key()
    lab.format = FORMAT_INDEXES

    assert lab.do(kv.Increment(b"k")) == 6
    lab.do(kv.Put(b"k", b""))
    assert lab.items()[b"k"][3] == 3  # the number of its writes


def test_key_with_an_earlier_end_than_all_others_is_noticed():
    lab = MachineLab()
    lab.do(kv.Store(b"a", b"", 0, 9_000), kv.Increment(b"z"), kv.Store(b"k", b"5", 0, 1))
    lab.now_ms += 1

    assert lab.do(kv.Increment(b"k")) == 1


@variants.quick("command2")
@pytest.mark.parametrize(
    "command",
    [
        kv.Increment(b"k"),
        kv.DeleteRange(b"a", None, 1),
        kv.batch([kv.CheckRange(0, 0, b"k", b"l", 0, 0)] * 3),
        kv.batch([kv.MarkRevision(0, 0, b"", None), CheckMarks(2, 1, b"p", b"name", 9)]),
    ],
)
def test_work_of_a_command_is_independent_of_other_ended_keys(command):
    lab = with_ended_key()
    lab.do(kv.batch([RegisterIndex(2, 1, b"p", b"name"), kv.Put(b"a", b"")]))
    lab.do(kv.batch(kv.Store(b"page/%d" % number, b"", 0, 1) for number in range(500)))
    lab.now_ms += 1

    assert work_of(lab, command) < 20
    assert len(lab.items()) > 500


@pytest.mark.long
@pytest.mark.parametrize("store", STORES)
def test_range_with_many_ended_keys_is_expired_in_steps(store):
    lab = MachineLab(store)
    lab.do(kv.batch(kv.Store(b"page/%d" % number, b"", 0, 1) for number in range(2_500)))
    lab.now_ms += 1

    steps = list(lab.machine.apply_in_steps(lab.entry(kv.batch([kv.CheckRange(0, 0, b"p", b"q", 0, 0)]))))

    assert max(steps) <= 1_000
    assert not lab.items()


@pytest.mark.parametrize("ending", ["ttl", "lease"])
def test_command_that_reads_an_ended_key_waits_for_its_shared_lock(ending):
    lab, reading = MachineLab(), kv.batch([kv.Put(b"z", b"")], [IS_FIVE])
    lab.do(Grant(1, 1_000), kv.Store(b"k", b"5", *((0, 100) if ending == "ttl" else (1, 0))))
    lab.do(Prepare(FIRST, kv.batch([], [IS_FIVE])), Revoke(1))
    lab.now_ms += 100

    for command in reading, Commit(SECOND, reading, (2,)), Prepare(SECOND, reading):
        assert lab.do(command) == EXPIRING
    assert lab.do(Prepare(SECOND, reading, may_wait=False)) == Vote("locked")
    assert b"k" in lab.items()
    assert not lab.do(Resolve(((FIRST, True),)), reading)


@pytest.mark.parametrize("store", STORES)
def test_key_of_an_ended_lease_is_absent_right_after_an_aborted_deletion(store):
    lab = MachineLab(store)
    lab.do(Grant(1, 1_000), kv.Store(b"k", b"5", 1), Prepare(FIRST, kv.batch([kv.DeleteRange(b"", None)])))

    assert lab.do(Revoke(1), Resolve(((FIRST, False),)), kv.Increment(b"k")) == 1


def test_transaction_that_was_prepared_in_time_keeps_its_result():
    lab = with_ended_key()
    lab.now_ms -= 1
    [version] = lab.do(Prepare(FIRST, kv.batch([kv.Touch(b"k", 500)]))).results
    lab.now_ms += 50

    lab.do(Resolve(((FIRST, True),)))

    assert lab.items()[b"k"][:2] == (b"5", version)


def test_prepared_write_of_an_ended_key_gets_the_version_of_its_vote():
    lab = with_ended_key()
    [version] = lab.do(Prepare(FIRST, kv.batch([kv.Put(b"k", b"1")]))).results

    lab.do(Resolve(((FIRST, True),)))

    assert lab.items()[b"k"] == (b"1", version)


@pytest.mark.long
@pytest.mark.parametrize("store", STORES)
def test_replica_that_loads_snapshots_expires_the_same_keys(store):
    random, steady, restarted = Random(1), MachineLab(), MachineLab(store)
    choices = [*(each for each in COMMANDS if each not in TXNS), *[Resolve(((FIRST, True),))] * 20]
    for step in range(400):
        if not step % 7:
            restarted.machine.restore(list(steady.machine.freeze()))
        steady.now_ms = restarted.now_ms = steady.now_ms + random.choice((0, 30))
        command = random.choice(choices)

        assert steady.do(command) == restarted.do(command)
        assert steady.items() == restarted.items()


# --- Rewrite ---


@variants.quick("True-given2-kept2-disk")
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("given", "kept"), [((0, 0), ()), ((0, 100), (0, 10_100)), ((1, 0), (1, 0))])
@pytest.mark.parametrize("is_prepared", [False, True])
def test_rewrite_keeps_the_expiry_of_an_existing_key(store, given, kept, is_prepared):
    lab, rewrite = MachineLab(store), kv.Rewrite(b"k", b"new", ttl_ms=7_000)
    lab.do(Grant(1, 1_000), kv.Store(b"k", b"old", *given))
    lab.now_ms += 40

    lab.do(*((Prepare(FIRST, kv.batch([rewrite])), Resolve(((FIRST, True),))) if is_prepared else (rewrite,)))

    item = lab.items()[b"k"]
    assert (item[0], item[4:]) == (b"new", kept or (0, 0))


@pytest.mark.long
@pytest.mark.parametrize("store", STORES)
def test_rewrite_gives_its_own_expiry_only_to_a_new_key(store):
    lab = MachineLab(store)

    assert lab.do(kv.Rewrite(b"k", b"", lease=9)).status == LEASE_NOT_FOUND
    assert lab.do(kv.Rewrite(b"k", b"", ttl_ms=100)) == kv.Swap(True, 2)
    assert lab.do(kv.Rewrite(b"k", b"", lease=9)) == kv.Swap(True, 3)
    assert lab.items()[b"k"][4:] == (0, 10_100)


@pytest.mark.parametrize("comparison", [(b"other", None), (None, 0), (b"old", 3)])
def test_rewrite_fails_its_batch_unless_the_comparison_holds(comparison):
    lab = MachineLab()
    version, rewrite = lab.do(kv.Put(b"k", b"old")), kv.Rewrite(b"k", b"new", *comparison)

    assert lab.do(rewrite) == kv.Swap(False, version)
    assert lab.do(kv.batch([kv.Put(b"a", b""), rewrite])).failed == 1
    assert lab.items() == {b"k": (b"old", version)}


@pytest.mark.parametrize("store", STORES)
def test_prepared_rewrite_does_not_outlast_the_lease_of_its_key(store):
    lab = MachineLab(store)
    lab.do(Grant(1, 1_000), kv.Store(b"k", b"old", 1), Prepare(FIRST, kv.batch([kv.Rewrite(b"k", b"new")])))

    lab.do(Revoke(1), Resolve(((FIRST, True),)))

    assert not lab.items()
