"""A memory store whose rows were divided beforehand splits into the same bytes as any other."""

import tracemalloc
from random import Random

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._keys import machine as key_value
from aegis_replication._keys.store import divided_rows
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.commands import Put, Store
from aegis_replication.state_machine.coordination import Track
from tests.support import variants

SPLITS = [Split("range", b"0500"), Split("hash", b"\x80")]


def change(random, stores):
    key, choice = b"%04d" % random.randrange(1000), random.random()
    item = (bytes(random.choice([0, 50, 50, 5000])), 1, *random.choice([(), (1, 2, 0, 0), (1, 1, 0, 9)]))
    for store in stores:
        if choice < 0.8:
            store.put(key, item)
        elif choice < 0.99:
            store.delete(key)
        else:
            store.delete_first(key, key[:3] + b"9", 1)


@variants.quick("split1-3")
@pytest.mark.parametrize("steps", [0, 3, 100])
@pytest.mark.parametrize("split", SPLITS)
def test_writes_during_division_change_no_piece_and_no_row(split, steps, monkeypatch):
    monkeypatch.setattr(divided_rows, "_STEP_BYTES", 16_384)
    monkeypatch.setattr(divided_rows, "_CHANGED_STEP_BYTES", 16_384)
    random, cut = Random(steps), split.cut()
    stores = divided, plain = MemoryStore(), MemoryStore()
    for _ in range(1000):
        change(random, stores)
    divided.divide(cut)
    for _ in range(steps):
        divided.divided.advance()
        for _ in range(5):
            change(random, stores)
    removed, expiring = [], []

    pieces = list(finish(divided.split_off(cut, 10_000, on_removed=expiring.extend)))

    assert pieces == finish(plain.split_off(cut, 10_000, on_removed=removed.extend))
    assert list(divided.items()) == list(plain.items())
    assert list(pieces[0].rows[0].items()) == removed
    assert sorted(expiring) == [(key, item) for key, item in removed if any(item[4:])]


def filled_store():
    store = MemoryStore()
    store.put_all((b"%04d" % number, (bytes(1000), 1)) for number in range(1000))
    return store


@pytest.mark.parametrize("split", SPLITS)
def test_split_copies_no_moving_rows_and_its_pieces_outlast_later_writes(split):
    store, cut = filled_store(), split.cut()
    store.divide(cut)
    while store.divided.advance():
        pass

    tracemalloc.start()
    try:
        pieces = finish(store.split_off(cut, 10_000))
        _, allocated_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    for half in (store, next(iter(pieces)).rows[0]):
        finish(half.free_memory())

    assert allocated_bytes < 100_000  # of 500,000 that move
    assert list(pieces) == list(pieces) == finish(filled_store().split_off(cut, 10_000))


def test_step_reads_few_new_rows_but_all_that_were_written_since_the_last_one():
    store = filled_store()
    store.divide(SPLITS[0].cut())
    for _ in range(10):
        store.divided.advance()
    read = list(store.divided.kept.keys())
    store.put_all((key, (b"new", 2)) for key in read[:200])

    store.divided.advance()

    assert 200 < len(read) < 500
    assert {store.divided.kept.get(key) for key in read[:200]} == {(b"new", 2)}


@pytest.mark.parametrize("split", SPLITS)
def test_write_to_a_divided_row_does_not_read_its_neighbours_again(split, monkeypatch):
    store = filled_store()
    store.divide(split.cut())
    while store.divided.advance():
        pass
    store.put_all((b"%04d+" % number, (b"new", 2)) for number in range(0, 1000, 10))
    monkeypatch.setattr(MemoryStore, "items", None)

    assert not store.divided.advance()
    assert len(store.divided.kept) + len(store.divided.moved) == 1100


def test_division_completes_although_keys_are_appended_faster_than_they_are_read():
    store = MemoryStore()
    store.put_all((b"%04d" % number, (bytes(100_000), 1)) for number in range(10))
    store.divide(SPLITS[0].cut())

    for first in range(10, 110, 10):
        store.put_all((b"%04d" % number, (bytes(100_000), 1)) for number in range(first, first + 10))
        store.divided.advance()

    assert store.divided.is_complete


def test_new_shard_indexes_the_expiry_of_divided_rows_in_steps(monkeypatch):
    def steps_to_restore(count):
        parent, split = shard_machine().inner, SPLITS[0]
        parent.handlers[Track](Track(1, 100, 10_000))
        for number in range(count):
            parent.handlers[Store](Store(b"9%d" % number, b"", 0, 5))
        parent.store.divide(split.cut())
        finish(parent.handlers[Split](split))
        return len([*shard_machine().restore_in_steps(parent.split_off.first_snapshot())])

    monkeypatch.setattr(key_value, "STEP_KEYS", 5)

    assert steps_to_restore(21) == steps_to_restore(1) + 4


@pytest.mark.parametrize("split", SPLITS)
def test_only_first_machine_takes_over_divided_rows_with_their_expiry(split):
    parent = shard_machine().inner
    parent.handlers[Track](Track(1, 100, 10_000))
    for number in range(490, 520):
        parent.handlers[Put](Put(b"%04d" % number, b"stays"))
        parent.handlers[Store](Store(b"%04d+" % number, b"expires", 0, 5))
    parent.store.divide(split.cut())
    finish(parent.handlers[Split](split))
    heir, loaded = shard_machine(), shard_machine()

    heir.restore(parent.split_off.first_snapshot())
    assert next(iter(parent.split_off.rows)).rows is None
    loaded.restore(parent.split_off.first_snapshot())

    assert heir.digest() == loaded.digest()
    for state in (parent, heir.inner):
        assert list(state.tracked.due_keys(5)) == [key for key, _ in state.store.items() if key.endswith(b"+")] != []
