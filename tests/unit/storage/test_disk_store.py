"""The disk store against the memory store, across checkpoints, crashes, refused writes and splits."""

from random import Random

import msgspec
import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.replica.checkpoints import install_store
from aegis_replication._core.sharding import shard_machine as shard_module
from aegis_replication._core.sharding.shard_machine import CountedSplit, Split
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import CorruptRecord
from aegis_replication.log import FORMAT_COORDINATION, Kind, make_entry
from aegis_replication.shard.map import SPLIT_KEY_BYTES_MAX, token_of
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.state_machine.base import STEP_KEYS, finish
from aegis_replication.state_machine.commands import Batch, Delete, DeleteRange, Put
from aegis_replication.state_machine.references import decode_reference
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.table_space import TableSpace
from tests.support import variants

KEYS = [bytes([byte]) for byte in range(0, 256, 5)]


class Lab:
    """Stores on one simulated engine, with batches of two or three writes."""

    def __init__(self, seed=0):
        self.engine, self.random = SimulatedEngine(), Random(seed)
        self.crash()

    def crash(self):
        self.engine.reopen()
        self.space = TableSpace(self.engine, self.random)

    def store(self, group=1, reference=None):
        store = DiskStore(self.space, group, batch_bytes=300)
        if reference is not None:
            self.space.keep(group, reference.tables)
            finish(store.attach(reference))
        return store

    def checkpoint(self, store, group=1):
        [piece] = store.checkpoint(lambda: store.freeze(100))
        self.engine.flush()
        self.space.on_checkpoint_durable(group)
        self.space.collect_garbage()
        return decode_reference(piece)


def filled(store, value=b"old"):
    for key in KEYS:
        store.put(key, (value, 1))
    return store


def assert_holds(store, model):
    assert (list(store.items()), len(store)) == (sorted(model.items()), len(model))
    assert store.size_bytes == sum(len(key) + len(item[0]) + 16 for key, item in model.items())
    tables = store.tracked_tables()
    for index, field in (tables.by_lease, 4), (tables.by_expiry, 5):
        pairs = sorted((item[field], key) for key, item in model.items() if item[field:] and item[field])
        for minimum in (0, b""), (2, b"\x20"):
            assert list(index.irange(minimum)) == [pair for pair in pairs if pair >= minimum]


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["range", "hash"])
@pytest.mark.parametrize("seed", range(3))
def test_crash_at_any_batch_reverts_rows_and_indexes_to_checkpoint(strategy, seed):
    lab = Lab(seed)
    random, store, model, keys = lab.random, lab.store(), {}, KEYS
    saved = lab.checkpoint(store), {}, keys
    for step in range(400):
        key, chance = random.choice(keys), random.random()
        if chance < 0.5:
            item = random.choice([(b"short", step), (b"long", step, 1, 2, random.randrange(4), random.randrange(4))])
            assert store.put(key, item) == model.get(key)
            model[key] = item
        elif chance < 0.65:
            assert store.delete(key) == model.pop(key, None)
        elif chance < 0.85:
            store.absorb_layers()
            lab.engine.flush_after = random.randint(1, 3)
        elif chance < 0.9:
            saved = lab.checkpoint(store), dict(model), keys
        elif chance < 0.97:
            lab.crash()
            store, model, keys = lab.store(1, saved[0]), dict(saved[1]), saved[2]
        else:
            *keys, moved = sorted(keys, key=lambda key: token_of(strategy, key))
            finish(store.detach(token_of(strategy, moved), 100, is_hashed=strategy == "hash"))
            model.pop(moved, None)

        if step % 3 == 0:
            assert_holds(store, model)


def test_a_checkpoint_stays_usable_until_the_next_one_is_durable():
    lab = Lab()
    store = filled(lab.store())
    durable = lab.checkpoint(store)
    filled(store, b"new").checkpoint(lambda: store.freeze(100))
    store.put(b"later", (b"", 2))
    lab.engine.flush_after = 1
    filled(store, b"newer")

    lab.crash()

    assert_holds(lab.store(1, durable), dict.fromkeys(KEYS, (b"old", 1)))


def test_refused_writes_stay_readable_and_stall_the_replica_until_the_engine_recovers():
    lab = Lab()
    store, item = filled(lab.store()), (b"new", 2, 1, 2, 7, 9)

    lab.engine.is_overloaded = True
    for key in KEYS:
        store.put(key, item)
    store.delete(KEYS[0])

    assert store.is_stalled
    assert store.checkpoint(lambda: store.freeze(100)) is None
    assert_holds(store, dict.fromkeys(KEYS[1:], item))
    lab.engine.is_overloaded = False
    lab.space.probe_writable()
    assert not store.is_stalled
    assert lab.checkpoint(store).keys == len(KEYS) - 1


def test_parent_shard_rollback_to_before_split_leaves_child_unchanged():
    lab = Lab()
    parent = filled(lab.store())
    before = lab.checkpoint(parent)
    moved = finish(filled(parent, b"new").detach(b"\x80", 100, is_hashed=False))
    lab.engine.flush()

    lab.crash()
    parent, child = lab.store(1, before), lab.store(2, moved)

    assert_holds(parent, dict.fromkeys(KEYS, (b"old", 1)))
    assert_holds(child, {key: (b"new", 1) for key in KEYS if key >= b"\x80"})


@pytest.mark.parametrize("layers", [1, 2])
def test_a_range_split_counts_the_rows_and_pieces_that_move(layers):
    lab = Lab()
    store = filled(lab.store())
    if layers == 2:
        finish(store.detach(b"\xf0", 100, is_hashed=False))
    store.delete(KEYS[-10])
    store.put(KEYS[-11], (bytes(300), 2**40, 1, 2, 7, 9))
    pieces = list(store.snapshot(100, b"\x80"))

    moved = finish(store.detach(b"\x80", 100, is_hashed=False))

    assert len(moved.layers.tables) == layers
    assert (moved.pieces, moved.keys) == (len(pieces), sum(map(len, pieces)))
    assert moved.size_bytes == sum(len(row[0]) + len(row[1]) + 16 for piece in pieces for row in piece)


def test_split_shares_its_table_until_both_halves_have_copied_it():
    lab = Lab()
    parent = filled(lab.store())
    [shared] = lab.checkpoint(parent).tables
    lab.engine.flush()
    before = lab.engine.flushed_keys()

    child = lab.store(2, finish(parent.detach(b"\x80", 100, is_hashed=True)))

    lab.engine.flush()
    assert lab.engine.flushed_keys() == before
    for group, store in enumerate([parent, child], 1):
        assert shared in lab.space.headers
        while store.absorb_layers():
            pass
        lab.checkpoint(store, group)
    lab.engine.flush()
    assert len(lab.engine.flushed_keys()) == len(KEYS) + 2  # the rows and two headers
    assert sorted([*parent.keys(), *child.keys()]) == KEYS


def test_steps_of_a_small_hash_shard_read_no_more_rows_than_a_batch_holds():
    store = filled(Lab().store())
    first, second, *_ = sorted(KEYS, key=lambda key: token_of("hash", key))
    finish(store.detach(token_of("hash", second), 100, is_hashed=True))

    counting = store.count_moving(Split("hash", token_of("hash", first)).cut())
    counting_steps, totals = next(each for each in enumerate(counting) if each[1])
    copying_steps = len(list(iter(store.absorb_layers, False)))

    assert min(counting_steps, copying_steps) >= len(KEYS) // 3
    assert totals.keys == 1
    assert list(store.keys()) == [first]


@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_disk_and_memory_snapshots_match_after_repeated_splits(strategy, monkeypatch):
    monkeypatch.setattr(shard_module, "_PIECE_BYTES", 50)
    lab, on_disk, in_memory = Lab(), shard_machine(), shard_machine()
    store = install_store(on_disk, 1, lab.store)
    for machine in on_disk, in_memory:
        for key in KEYS:
            machine.inner.handlers[Put](Put(key, key))

    for at in b"\xc1" * SPLIT_KEY_BYTES_MAX, b"\x80", b"\x7f\xff":
        for machine in on_disk, in_memory:
            finish(machine.inner.handlers[Split](Split(strategy, at)))
        checkpoint = list(store.checkpoint(on_disk.freeze))
        on_disk.restore(checkpoint)

        assert len(checkpoint) <= 7
        assert [piece for each in checkpoint for piece in lab.space.expand_checkpoint_piece(each)] == list(
            in_memory.freeze()
        )
        assert (list(on_disk.freeze()), on_disk.digest()) == (list(in_memory.freeze()), in_memory.digest())


def test_restore_rejects_a_checkpoint_whose_split_off_rows_are_lost():
    lab, machine = Lab(), shard_machine()
    store = install_store(machine, 1, lab.store)
    machine.inner.handlers[Put](Put(b"z", b"moves"))
    finish(machine.inner.handlers[Split](Split("range", b"m")))
    while store.absorb_layers():
        pass
    checkpoint = list(store.checkpoint(machine.freeze))

    lab.space.reset()

    with pytest.raises(CorruptRecord):
        machine.restore(checkpoint)


def test_size_count_for_split_includes_concurrent_writes():
    for strategy in "range", "hash":
        store, random = filled(Lab().store()), Random(0)
        counting = store.count_moving(Split(strategy, b"\x80").cut())

        for _ in KEYS:
            next(counting)
            store.put(random.randbytes(1), (bytes(random.randrange(9)), 2))
            store.put_all([(random.randbytes(1), (b"bulk", 3))])
            store.delete(random.choice(KEYS))
        totals = next(counting)

        moved = finish(store.detach(b"\x80", 100, is_hashed=strategy == "hash"))
        assert (totals.keys, totals.size_bytes) == (moved.keys, moved.size_bytes)
        assert list(counting) == []


@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_precounted_split_reads_no_rows_and_matches_memory_store(strategy, monkeypatch):
    monkeypatch.setattr(shard_module, "_PIECE_BYTES", 50)
    lab, on_disk, in_memory, restored = Lab(), shard_machine(), shard_machine(), shard_machine()
    store = install_store(on_disk, 1, lab.store)
    for machine in on_disk, in_memory:
        machine.inner.begin(make_entry(1, 1, 1, Kind.COMMANDS, b"", format=FORMAT_COORDINATION))
        for key in KEYS:
            machine.inner.handlers[Put](Put(key, key))
    totals = next(filter(None, store.count_moving(Split(strategy, b"\x80").cut())))

    with monkeypatch.context() as patch:
        patch.setattr(lab.engine, "scan", None)
        for machine in on_disk, in_memory:
            finish(machine.inner.handlers[CountedSplit](CountedSplit(strategy, b"\x80", totals)))
    on_disk.restore(list(store.checkpoint(on_disk.freeze)))
    restored.restore(on_disk.freeze())

    assert list(on_disk.freeze()) == list(in_memory.freeze()) == list(restored.freeze())
    assert list(restored.inner.split_off.freeze()) == list(in_memory.inner.split_off.freeze())


def test_bulk_load_matches_regular_batches_and_can_be_rolled_back():
    lab, bulk, observed = Lab(), shard_machine(), shard_machine()
    store, random = install_store(bulk, 1, lab.store), Random(0)
    observed.inner.observe(lambda version, changes: None)

    for _ in range(3):
        before, reference = dict(store.items()), lab.checkpoint(store)
        batch = Batch(tuple(Put(b"%d" % random.randrange(500), random.randbytes(3)) for _ in range(200)))
        assert finish(bulk.inner._apply_batch(batch)) == finish(observed.inner._apply_batch(batch))

    assert list(bulk.freeze()) == list(observed.freeze())
    assert_holds(store, dict(observed.inner.store.items()))
    assert_holds(lab.store(1, reference), before)


def test_the_previous_rows_are_served_until_a_snapshot_is_installed_completely():
    store = filled(Lab().store())

    for _ in store.restore([[(key, b"new", 2)] for key in KEYS[:3]]):
        assert_holds(store, dict.fromkeys(KEYS, (b"old", 1)))

    assert_holds(store, dict.fromkeys(KEYS[:3], (b"new", 2)))


def test_checkpoint_from_mismatched_engine_state_is_rejected():
    lab = Lab()
    store = filled(lab.store())
    first, older = lab.checkpoint(store), lab.engine.copy()
    second = lab.checkpoint(filled(store, b"new"))
    lab.engine.flush()

    for engine, reference in (lab.engine, first), (older, second), (SimulatedEngine(), second):
        lab.engine = engine
        lab.crash()
        with pytest.raises(CorruptRecord, match="checkpoint refers to"):
            lab.store(1, reference)


def test_incremental_count_ignores_later_writes():
    store = filled(Lab().store())
    steps = store.count_in_steps(KEYS[1], None)

    next(steps)
    store.delete(KEYS[-1])

    assert finish(steps) == len(KEYS) - 1


def test_keys_of_one_entry_are_prefetched_in_one_lookup(monkeypatch):
    lab, machine = Lab(), SessionMachine(KeyValueMachine())
    store = install_store(machine, 1, lambda group: DiskStore(lab.space, group))
    filled(store).write_buffer()
    keys = [KEYS[0], b"new", b"new", KEYS[1]]
    commands = [msgspec.msgpack.encode([b"", 0, 0, Put(key, b"value")]) for key in keys]
    monkeypatch.setattr(lab.engine, "get_all", lambda keys, get=lab.engine.get: list(map(get, keys)))
    monkeypatch.setattr(lab.engine, "get", None)

    machine.apply(make_entry(1, 1, 1, Kind.COMMANDS, machine.join(commands), count=len(commands)))

    assert len(store) == len(KEYS) + 1
    assert [store.get(key) for key in keys] == [(b"value", version) for version in (1, 3, 3, 4)]


def test_a_prefetched_key_shows_later_writes():
    store = filled(Lab().store())
    store.write_buffer()
    store.prefetch([KEYS[0], b"new"])

    store.delete(KEYS[0])
    store.put_all([(b"new", (b"value", 2))])
    store.write_buffer()

    assert (store.get(KEYS[0]), store.get(b"new")) == (None, (b"value", 2))


def test_prefetched_key_stays_readable_after_layers_are_merged():
    store = filled(Lab().store())
    finish(store.detach(KEYS[-1], 100, is_hashed=False))
    store.prefetch(KEYS[:1])

    while store.absorb_layers():
        pass

    assert store.get(KEYS[0]) == (b"old", 1)


def test_keys_deleted_after_a_split_leave_no_rows_and_stay_deleted_after_a_crash():
    lab = Lab()
    store = filled(lab.store())
    finish(store.detach(b"\xff\xff", 100, is_hashed=False))
    for key in KEYS[1:]:
        store.delete(key)
    with_layers = lab.checkpoint(store)

    while store.has_layers:
        store.absorb_layers()

    store.write_buffer()
    assert list(store._scan(b"")) == list(store._read(b""))
    lab.engine.flush()
    lab.crash()
    assert_holds(lab.store(1, with_layers), {KEYS[0]: (b"old", 1)})


@pytest.mark.parametrize("reverse", [False, True])
def test_queue_head_read_skips_tombstones_during_split(reverse, monkeypatch):
    lab, keys = Lab(), sorted(KEYS, reverse=reverse)
    store = filled(lab.store())
    finish(store.detach(b"\xff\xff", 100, is_hashed=False))
    read = []
    monkeypatch.setattr(lab.engine, "verify", lambda key: read.append(key) or key)

    for key in keys:
        read.clear()
        assert next(store.keys(b"", b"\xff\xff", reverse=reverse)) == key
        assert len(read) <= 4
        store.delete(key)

    store.put(keys[3], (b"again", 2))
    assert list(store.keys(b"", b"\xff\xff", reverse=reverse)) == [keys[3]]


@variants.quick("command1")
@pytest.mark.parametrize("command", [DeleteRange(b"", None), Batch(tuple(map(Delete, KEYS)))])
def test_deleting_large_values_takes_many_steps(command):
    machine = KeyValueMachine()
    filled(install_store(machine, 1, Lab().store), bytes(500_000))

    work = list(machine.handlers[type(command)](command))

    assert len(machine.store) == 0
    assert sum(work) > 5 * STEP_KEYS
    assert max(work) < 2 * STEP_KEYS


def test_a_bulk_load_is_visible_where_keys_were_deleted_during_a_split():
    store = filled(Lab().store())
    finish(store.detach(b"\xff\xff", 100, is_hashed=False))
    while store.delete_first(b"", None, 10):
        pass
    while store.absorb_layers():
        pass

    store.put_all([(KEYS[1], (b"again", 2))])

    assert list(store.keys()) == [KEYS[1]]


def test_range_that_takes_all_new_keys_keeps_only_the_layers_with_its_rows():
    lab = Lab()
    store = lab.store()
    for number in range(1, 10):
        store.put_all((b"%d%d" % (number, each), (b"v", 1)) for each in range(10))
        store = lab.store(1 + number, finish(store.detach(b"%d5" % (number - 1), 100, is_hashed=False)))

    assert len(store._layers.tables) == 2
    assert list(store.keys()) == [b"%d" % each for each in range(85, 100)]


def test_copy_and_sweep_after_a_split_end_although_each_step_is_followed_by_many_new_keys():
    store = filled(Lab().store())
    finish(store.detach(b"\xfe", 100, is_hashed=False))
    store.delete(KEYS[0])
    store.put(KEYS[1], (b"new", 2))

    for step in range(200):
        store.put_all((b"\xfd%03d%d" % (step, each), (b"v", 1)) for each in range(5))
        store.absorb_layers()

    assert not store.has_layers
    assert [store.get(key) for key in KEYS[:3]] == [None, (b"new", 2), (b"old", 1)]
