"""The observer of a key-value machine sees every successful write once, and nothing else."""

from random import Random
from types import GeneratorType
from typing import get_args

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.commands import Commit, Prepare, Resolve, transaction_id
from aegis_replication._core.transactions.participant import is_locked
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine.base import STEP_KEYS, finish
from aegis_replication.state_machine.coordination import Track
from aegis_replication.state_machine.index_commands import SEALED, FlagStatus, Indexed

IDS = [transaction_id(3, bytes(16), sequence) for sequence in (1, 2)]


def do(machine, command):
    result = machine.handlers[type(command)](command)
    return finish(result) if type(result) is GeneratorType else result


def observe(machine):
    reports = []
    machine.observe(lambda version, changes: reports.append((version, changes)))
    return reports


def operations(random):
    key, other = (b"%d" % random.randrange(8) for _ in range(2))
    value = random.choice((b"1", b'{"n":1}', b"12345678" + SEALED))
    return [
        kv.Put(key, value),
        kv.Delete(key),
        kv.Take(key),
        kv.CompareAndSet(key, random.choice((b"2", None)), value),
        kv.Increment(key),
        kv.DeleteRange(key, other),
        kv.Store(key, value, ttl_ms=5),
        kv.CompareAndStore(key, b"2", value, ttl_ms=7),
        kv.Touch(key, 9),
        kv.Rewrite(key, value, ttl_ms=3),
        kv.UpdateFields(key, (), ((b"n", 1),), 99),
        kv.IncrementExpiring(key, 1, 4),
        FlagStatus(key),
        Indexed(key, 1, ()),
    ]


def test_each_operation_writes_only_within_its_footprint():
    random, machine, checked = Random(1), KeyValueMachine(), set()
    do(machine, Track(1))
    reports = observe(machine)
    for _ in range(1000):
        do(machine, operation := random.choice(operations(random)))

        footprint = operation.footprint()
        for key, _, _ in reports.pop()[1] if reports else ():
            assert key in footprint.written or any(start <= key < end for start, end in footprint.cleared), operation
            checked.add(type(operation))

    assert checked == set(get_args(kv.Operation)) - {Indexed, *get_args(kv.Guard)}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_observed_writes_reproduce_the_state(seed):
    random, machine, unobserved, copy = Random(seed), shard_machine().inner, shard_machine().inner, {}
    reports = observe(machine)
    for step in range(500):
        batch, id_ = kv.batch(random.choice(operations(random)) for _ in range(3)), random.choice(IDS)
        two_phase = Prepare(id_, batch), Commit(id_, batch, (2,)), Resolve(((id_, random.random() < 0.7),))
        command = Track(1) if step == 250 else random.choice([*operations(random), batch, *two_phase])

        assert do(machine, command) == do(unobserved, command)

        for key, before, after in reports.pop()[1] if reports else ():
            assert copy.pop(key, None) == before
            if after is not None:
                copy[key] = after
        assert not reports
        assert copy == dict(machine.store.items())
        assert list(machine.freeze()) == list(unobserved.freeze())


def test_transaction_is_observed_at_commit_with_its_reserved_version():
    machine = shard_machine().inner
    do(machine, Prepare(IDS[0], kv.batch([kv.Put(b"a", b"1")])))
    reports = observe(machine)

    assert is_locked(do(machine, kv.Put(b"a", b"")))
    do(machine, kv.Put(b"b", b"2"))
    do(machine, Resolve(((IDS[0], True),)))

    assert reports == [(2, [(b"b", None, (b"2", 2))]), (1, [(b"a", None, (b"1", 1))])]
    assert machine.revision == 2


@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_splits_restores_and_no_op_commands_are_not_observed(strategy):
    machine = shard_machine().inner
    do(machine, kv.Put(b"a", b"text"))
    reports = observe(machine)

    for command in (kv.Delete(b"b"), kv.batch([kv.Put(b"b", b""), kv.Increment(b"a")]), Split(strategy, b"\0")):
        do(machine, command)
    machine.restore(list(machine.freeze()))

    assert (reports, len(machine), machine.revision) == ([], 0, 1)


def test_a_restore_discards_the_write_set_of_an_unfinished_batch():
    machine = KeyValueMachine()
    machine.handlers[kv.Batch](kv.batch([kv.Put(b"a", b"")] * (STEP_KEYS + 1)))

    machine.restore(KeyValueMachine().freeze())

    assert [do(machine, kv.Put(b"a", b"")) for _ in range(2)] == [1, 2]
