"""Large deletions take bounded memory, and have the same effects as if their write sets held everything."""

import tracemalloc
from collections import deque
from itertools import islice
from random import Random
from types import GeneratorType

import pytest

from aegis_replication._core.replica.checkpoints import install_store
from aegis_replication._core.transactions.commands import Commit, Prepare, Resolve, transaction_id
from aegis_replication._core.transactions.participant import Participant
from aegis_replication._keys import machine as key_value
from aegis_replication._keys import write_set
from aegis_replication._keys.coordination import commands, txn_plan
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import txn
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.coordination import Grant, LimitHistory, Revoke, Tick, Track
from aegis_replication.state_machine.index_commands import SEALED, ClearMarks, RegisterIndex, SealIndex, status_keys_of
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace
from tests.support import variants

ID = transaction_id(3, bytes(16), 1)
KEYS = [b"", b"1\0", status_keys_of(b"9", b"i")[0], *(b"%d" % number for number in range(14))]
CLEAR = kv.DeleteRange(b"")
REPLACE = kv.Batch((CLEAR, kv.Put(b"7", b"text")))
DELETIONS = {
    "alone": [CLEAR],
    "batch": [REPLACE],
    "failed batch": [kv.Batch((*REPLACE.operations, kv.Increment(b"7"))), CLEAR],
    "prepared": [Prepare(ID, REPLACE), Resolve(((ID, True),))],
    "txn": [txn.Txn((txn.Remove(txn.ALWAYS, b"", None), txn.Write(txn.ALWAYS, b"7", b"")))],
    "lease": [Revoke(1)],
}


def do(machine, command):
    result = machine.handlers[type(command)](command)
    return finish(result) if type(result) is GeneratorType else result


def new_machine(is_shard, engine=None):
    machine = Participant(None, lambda *_: None) if is_shard else KeyValueMachine()
    if engine is not None:
        space = TableSpace(engine, Random(0))
        install_store(SessionMachine(machine), 1, lambda group: DiskStore(space, group, batch_bytes=300))
    return machine


def fill(machine, keys, value):
    for command in Track(1, 4, 100_000), Grant(1, 1000), *(kv.Store(b"%d" % each, value, 1) for each in range(keys)):
        do(machine, command)
    return machine


def random_range(random):
    start, end = sorted(random.sample(KEYS, 2))
    return random.choice([(start, end), (start, end), (start, None), (start, start + b"\0"), (end, start)])


def random_operation(random):
    key, value = random.choice(KEYS), random.choice((b"1", b"2", b"12345678" + SEALED))
    return random.choice([
        *[kv.Put(key, value), kv.DeleteRange(*random_range(random), random.choice((0, 0, 1, 3)))] * 5,
        kv.Delete(key),
        kv.Take(key),
        kv.Increment(key),
        kv.CompareAndSet(key, random.choice((value, None)), expect_version=0),
        kv.Store(key, value, lease=1),
        kv.CompareAndStore(key, value, b"1", ttl_ms=7),
        kv.Touch(key, 9),
        kv.CheckRange(0, 0, *random_range(random), count=random.randrange(3), newest=10**6),
        kv.MarkRevision(0, 0, key, None),
    ])  # fmt: skip


def random_step(random, revision):
    at, returns = random.choice((0, 0, 0, revision)), random.choice(("items", "count"))
    return random.choice([
        txn.Remove(txn.ALWAYS, *random_range(random), random.random() < 0.5),
        txn.Write(txn.ALWAYS, random.choice(KEYS), random.choice([b"1"] * 9 + [None]), returns_previous=True),
        txn.Read(txn.ALWAYS, *random_range(random), at, random.randrange(3), returns=returns),
    ])  # fmt: skip


def random_command(random, machine):
    batch = kv.Batch(tuple(random_operation(random) for _ in range(random.randint(1, 8))))
    steps = txn.Txn(tuple(random_step(random, machine.revision) for _ in range(6)))
    two_phase = Prepare(ID, batch), Commit(ID, batch, (2,)), Resolve(((ID, random.random() < 0.8),))
    return random.choice([
        *[batch, kv.Batch(tuple(kv.Put(key, b"1") for key in random.sample(KEYS, 9)))] * 3,
        *(two_phase if type(machine) is Participant else [steps]) * 2,
        kv.Batch(tuple(kv.Store(key, b"2", lease=1) for key in random.sample(KEYS, 9))),
        random_operation(random),
        random.choice([Grant(1, 50), Grant(1, 50), Revoke(1), Tick(0, machine.now_ms)]),
        LimitHistory(random.randint(1, 60), random.randint(100, 5000)),
    ])  # fmt: skip


def transcript(machine, seed, length):
    """Yield each command of a random log with its result, its observed changes and the snapshot after it."""
    random, observed = Random(seed), []
    machine.observe(lambda version, changes: observed.extend((version, change) for change in changes))
    index = 0, 0, b"9", b"i"
    built = RegisterIndex(*index), ClearMarks(*index, 10**6, (), (b"9", b":")), kv.Put(KEYS[2], b"12345678" + SEALED)
    bypass = kv.Batch((kv.DeleteRange(b"0", b"9"), kv.Put(b"9", b"1")))
    fixed = dict(enumerate([kv.Batch(built), SealIndex(*index), bypass], length - 20))
    fixed[length // 8] = Track(1)
    for machine.now_ms in range(length):
        command = fixed.get(machine.now_ms) or random_command(random, machine)
        observed.clear()
        yield command, do(machine, command), list(observed), list(machine.freeze())


@pytest.mark.long
@pytest.mark.parametrize("is_shard", [False, True])
@pytest.mark.parametrize(("is_on_disk", "held_bytes"), [(False, 0), (True, 600)])
def test_effects_do_not_depend_on_the_size_of_the_write_set(monkeypatch, is_shard, is_on_disk, held_bytes):
    expected = list(transcript(new_machine(is_shard), held_bytes, 600))
    monkeypatch.setattr(key_value, "HELD_BYTES_MAX", held_bytes)
    monkeypatch.setattr(write_set, "_STEP_BYTES", 6)
    monkeypatch.setattr(commands, "_PAGE_KEYS", 2)

    actual = transcript(new_machine(is_shard, SimulatedEngine() if is_on_disk else None), held_bytes, 600)

    for one, other in zip(actual, expected, strict=True):
        assert one == other


class CopyingStore(MemoryStore):
    """A store that returns copies of its values, a few at a time, as the disk store does."""

    def items(self, *span, **options):
        return ((key, copied(item)) for key, item in super().items(*span, **options))

    def delete(self, key):
        return copied(super().delete(key))

    def delete_first(self, start, end, limit):
        return [(key, copied(item)) for key, item in super().delete_first(start, end, min(limit, 4))]


def copied(item):
    return item and (bytes(memoryview(item[0])), *item[1:])


@pytest.mark.long
@pytest.mark.parametrize("way", [*DELETIONS, "single keys"])
def test_deletion_does_not_hold_all_deleted_values(way):
    machine = new_machine(way == "prepared")
    machine.store = CopyingStore()
    fill(machine, 400, bytes(64 * 1024))

    tracemalloc.start()
    try:
        for command in DELETIONS.get(way) or [kv.batch(map(kv.Delete, machine.store.keys()))]:
            do(machine, command)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert len(machine) <= 1
    assert peak_bytes < 10 * 1024 * 1024  # of 25 MiB


@variants.quick("prepared")
@pytest.mark.parametrize("way", DELETIONS)
def test_crash_at_any_batch_of_a_deletion_returns_to_the_checkpoint(monkeypatch, way):
    monkeypatch.setattr(key_value, "HELD_BYTES_MAX", 600)
    for batches in range(1, 8):
        engine = SimulatedEngine()
        machine = fill(new_machine(way == "prepared", engine), 12, b"value")
        before, checkpoint = list(machine.freeze()), list(machine.store.checkpoint(machine.freeze))
        engine.flush()
        engine.flush_after = batches
        results, after = [do(machine, command) for command in DELETIONS[way]], list(machine.freeze())

        engine.reopen()
        machine = new_machine(way == "prepared", engine)
        machine.restore(checkpoint)

        assert list(machine.freeze()) == before
        assert [do(machine, command) for command in DELETIONS[way]] == results
        assert list(machine.freeze()) == after


def test_restore_discards_deferred_writes(monkeypatch):
    monkeypatch.setattr(key_value, "HELD_BYTES_MAX", 0)
    machine = fill(new_machine(False), 200, bytes(64 * 1024))
    snapshot = list(fill(new_machine(False), 1, b"1").freeze())
    deque(islice(machine.handlers[kv.Batch](kv.Batch((kv.Delete(b"1"), CLEAR))), 2))
    assert len(machine) == 199

    machine.restore(snapshot)

    assert do(machine, kv.Batch((CLEAR,), (kv.Condition(b"0", b"1"),))).results == (1,)


@pytest.mark.parametrize(("extra_rows", "error"), [(16, "too_large"), (17, None)])
def test_keys_that_a_txn_has_removed_count_as_examined_in_later_steps(monkeypatch, extra_rows, error):
    """The result is replicated, so all releases must count alike: 1 + 5 rows for Remove, 5 + 1 + 5 + 10 for Read."""
    monkeypatch.setattr(txn_plan, "EXTRA_ROWS_MAX", extra_rows)
    machine = fill(new_machine(False), 10, b"")
    steps = txn.Remove(txn.ALWAYS, b"2", b"7"), txn.Write(txn.ALWAYS, b"3", b""), txn.Read(txn.ALWAYS, b"", None)

    assert do(machine, txn.Txn(steps)).error == error
