"""A takeover joins the keys, leases, instances and sessions of two shards, with either store."""

from random import Random

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.merge_machine import Freeze
from aegis_replication._core.replica.checkpoints import install_store
from aegis_replication._core.sharding.shard_machine import Release, Split
from aegis_replication._core.transactions.commands import Commit, Prepare, transaction_id
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine.commands import Batch, Put, Store
from aegis_replication.state_machine.coordination import Grant, Tick, Track
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace
from tests.support import variants
from tests.support.instance_lab import Account, Lab, Notes
from tests.support.merged_shards import apply, split, take_over

KEYS = [bytes([byte]) for byte in range(0, 256, 5)]
TRANSACTION = transaction_id(9, bytes(16), 1)


@variants.quick("False-range")
@pytest.mark.parametrize("strategy", ["range", "hash"])
@pytest.mark.parametrize("has_keys", [True, False])
def test_a_disk_store_keeps_merged_keys_through_later_splits_and_a_return_to_its_checkpoint(strategy, has_keys):
    core, on_disk, in_memory = SimulatedEngine(), shard_machine(), shard_machine()
    core.reopen()
    space = TableSpace(core, Random(0))
    store = install_store(on_disk, 2, lambda group: DiskStore(space, group, batch_bytes=300))
    for machine in on_disk, in_memory:
        apply(machine, Track(1), Grant(7, 5000), *[Store(key, key, 7) for key in KEYS if has_keys])
        apply(machine, Split(strategy, b"\x80"))
    donor = split(in_memory)
    apply(on_disk, Release())
    apply(donor, *[Store(key, b"new", 7) for key in filter(Split(strategy, b"\x80").cut().moves, KEYS)], Freeze())
    checkpoint = list(store.checkpoint(on_disk.freeze))
    take_over(on_disk, donor)
    on_disk.restore(checkpoint)

    for machine in on_disk, in_memory:
        take_over(machine, donor)
        apply(machine, Split(strategy, b"\xf0"), Release())

    assert list(on_disk.freeze()) == list(in_memory.freeze())
    assert list(on_disk.inner.tracked.keys_of_lease(7)) == list(in_memory.inner.store.keys()) != []


def test_a_lease_keeps_the_longer_of_its_remaining_times():
    receiver, donor = shard_machine(), shard_machine()
    apply(receiver, Track(1), Tick(1, 50_000), Grant(1, 9000), Grant(2, 1000))
    apply(donor, Track(2), Grant(1, 3000), Grant(2, 4000), Grant(3, 5000), Tick(1, 500), Freeze())

    take_over(receiver, donor, lease_clock_ms=50_100)

    assert [each.deadline_ms for each in receiver.inner.tracked.leases.snapshot()] == [59_000, 53_600, 54_600]


def test_instances_keep_their_state_within_the_limit_of_residents():
    receiver, donor = Lab(Account, Notes), Lab(Account, Notes)
    for lab, keys in ((receiver, (b"a", b"b")), (donor, (b"x", b"y"))):
        for key in keys:
            lab.call(key, Notes.write, "title", key.decode() * 50)
    donor.call(b"z", Account.deposit, 5)

    take_over(receiver.machine, donor.machine)

    restored = Lab(Account, Notes, pieces=receiver.freeze())
    assert [restored.query(key, Notes.read, "title")[0] for key in (b"a", b"b", b"x", b"y")] == list("abxy")
    assert (restored.query(b"z", Account.total), len(receiver.instances.tables["Notes"].active)) == (5, 2)


def test_the_most_recently_used_sessions_survive_except_one_that_both_shards_have():
    receiver, donor = shard_machine(sessions_max=3), shard_machine()
    for now_ms, (machine, name) in enumerate(zip([receiver, donor] * 3, b"abcdee", strict=True)):
        apply(machine, None, session=bytes([name]) * 16, now_ms=now_ms)

    take_over(receiver, donor)

    assert bytes(name[0] for name in receiver._sessions) == b"bcd"


@pytest.mark.parametrize("command", [Prepare(TRANSACTION, Batch(())), Commit(TRANSACTION, Batch(()), (2,))])
def test_a_shard_does_not_freeze_with_an_unsettled_transaction(command):
    donor = shard_machine()

    apply(donor, command, Freeze())

    assert (donor.inner.merges.is_frozen, donor.inner.generation) == (False, 1)


def test_a_shard_does_not_take_over_with_a_prepared_transaction():
    receiver, donor = shard_machine(), shard_machine()
    apply(receiver, Prepare(TRANSACTION, Batch(())))
    apply(donor, Put(b"z", b""), Freeze())

    take_over(receiver, donor)

    assert (len(receiver.inner), receiver.inner.generation) == (0, 1)
