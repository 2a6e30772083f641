"""The contract of OrderedStore. To test another implementation, add it to the fixture `store`."""

from contextlib import closing
from itertools import chain, product
from random import Random

import pytest

from aegis_replication._core.sharding.catalog_machine import shard_machine
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication.errors import InvalidArgument, ProtocolError
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.commands import Put
from aegis_replication.state_machine.key_value import KeyValueMachine
from aegis_replication.state_machine.memory_store import MemoryStore
from aegis_replication.state_machine.store import OrderedStore
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.rocks import RocksEngine
from aegis_replication.storage._disk_store.table_space import TableSpace

KEYS = sorted(bytes(key) for length in range(4) for key in product(b"\x00a\xff", repeat=length))
ITEM = (b"v", 1)


@pytest.fixture(params=["memory", "disk", "disk after a split"])
def store(request, tmp_path):
    """Return an empty store. One in memory exposes nothing but the interface."""
    if request.param == "memory":
        inner = MemoryStore()
        names = ["__len__", *(name for name in vars(OrderedStore) if not name.startswith("_"))]
        calls = {name: lambda _, *args, name=name, **kwargs: getattr(inner, name)(*args, **kwargs) for name in names}
        yield type("Store", (), calls)()
        return
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        store = DiskStore(TableSpace(engine, Random(0)), 1, batch_bytes=1000)
        if request.param == "disk after a split":
            finish(store.restore([rows(*KEYS)]))
            finish(store.split_off(b"\xff" * 8, 100, is_hashed=True))
            for key in KEYS:
                store.delete(key)
        yield store


def rows(*keys):
    return [(key, *ITEM) for key in keys]


def within(model, start, end):
    return sorted((key, item) for key, item in model.items() if start <= key and (end is None or key < end))


def write_randomly(store, model, random):
    """Apply one write to the store and to a dict, and compare the results."""
    key, chance = random.choice(KEYS), random.random()
    if chance < 0.1:
        items = [(random.choice(KEYS), (random.randbytes(2), random.getrandbits(63))) for _ in range(4)]
        store.put_all(items)
        model.update(items)
    elif chance < 0.6:
        item = (random.randbytes(random.randrange(4)), random.getrandbits(63))
        assert store.put(key, item) == model.get(key)
        model[key] = item
    elif chance < 0.8:
        assert store.delete(key) == model.pop(key, None)
    else:
        end, limit = random.choice([*KEYS, None]), random.randrange(4)
        removed = store.delete_first(key, end, limit)
        assert removed == within(model, key, end)[:limit][: len(removed) or 1]
        for key, _ in removed:
            del model[key]


@pytest.mark.parametrize("seed", range(3))
def test_a_store_behaves_like_a_sorted_dict(store, seed):
    random, model = Random(seed), {}
    for _ in range(400):
        write_randomly(store, model, random)
        start, end = random.choice(KEYS), random.choice([*KEYS, None])

        expected = within(model, start, end)
        assert list(store.items(start, end)) == expected
        assert list(store.items(start, end, reverse=True)) == expected[::-1]
        assert list(store.keys(start, end)) == [key for key, _ in expected]
        assert (store.count(start, end), len(store), store.get(start)) == (len(expected), len(model), model.get(start))


@pytest.mark.parametrize("seed", range(3))
def test_overlapping_snapshots_do_not_see_later_writes(store, seed):
    random, model, snapshots = Random(seed), {}, []
    for _ in range(60):
        start = random.choice(KEYS)
        snapshots.append((store.snapshot(30, start), [], within(model, start, None)))
        for _ in range(8):
            write_randomly(store, model, random)
        for pieces, pulled, _ in snapshots:
            pulled += next(pieces, [])

    for pieces, pulled, expected in snapshots:
        assert list(chain(pulled, *pieces)) == [(key, *item) for key, item in expected]


def test_snapshot_piece_ends_at_first_row_reaching_size_limit(store):
    finish(store.restore([rows(b"a", b"b", b"c")]))  # 18 bytes each

    assert list(store.snapshot(36)) == [rows(b"a", b"b"), rows(b"c")]
    assert list(store.snapshot(37)) == [rows(b"a", b"b", b"c")]
    assert list(store.snapshot(36, b"d")) == []


def test_restore_is_atomic_and_does_not_affect_open_snapshots(store):
    store.put(b"old", ITEM)
    snapshot = store.snapshot(100)

    seen = [list(store.keys()) for _ in store.restore([rows(b"a"), rows(b"b")])]

    assert seen == [[b"old"], [b"old"]]
    assert (store.get(b"old"), store.get(b"a"), store.delete(b"b"), len(store)) == (None, ITEM, ITEM, 1)
    assert list(snapshot) == [rows(b"old")]


def truncated():
    yield rows(b"a")
    raise ProtocolError("truncated")


def test_a_failed_or_abandoned_restore_changes_nothing(store):
    store.put(b"old", ITEM)

    next(store.restore([rows(b"a")]))
    for pieces in ([rows(b"b", b"a")], [rows(b"a", b"a")], [rows(b"a"), rows(b"a")], truncated()):
        with pytest.raises(ProtocolError):
            finish(store.restore(pieces))

    assert list(store.items()) == [(b"old", ITEM)]


@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_shard_splits_and_restores_on_custom_store(store, strategy):
    given, default = shard_machine(store=store), shard_machine()

    for machine in (given, default):
        for key in KEYS:
            machine.inner.handlers[Put](Put(key, key))
        finish(machine.inner.handlers[Split](Split(strategy, b"\x80")))
        machine.restore(list(machine.freeze()))

    assert 0 < len(store) == len(default.inner) < len(KEYS)
    assert list(given.freeze()) == list(default.freeze())


def test_a_new_machine_refuses_a_store_with_keys(store):
    store.put(b"a", ITEM)

    with pytest.raises(InvalidArgument):
        KeyValueMachine(store=store)
