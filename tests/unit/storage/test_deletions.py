"""Deleted keys in RocksDB: scans don't step over them, and their space returns."""

import os
from contextlib import ExitStack, closing
from itertools import chain, islice
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from aegis_replication.shard.map import token_of
from aegis_replication.state_machine.base import finish
from aegis_replication.state_machine.references import decode_reference
from aegis_replication.storage._disk_store import gaps, working_space
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage._disk_store.row_database import AFTER_ALL_KEYS
from tests.support.disk_extra import import_or_skip
from tests.support.variants import long, quick
from tests.support.waiting import until

reclaiming = import_or_skip("reclaiming")
rocks_scans = import_or_skip("rocks_scans")
RocksEngine = import_or_skip("rocks").RocksEngine

KIB, MIB = 1024, 1024 * 1024
JOBS = [b"jobs/%05d" % number for number in range(3000)]
NO_FILES = SimpleNamespace(groups=list, checkpoints=dict)


class Node:
    """A disk state on RocksDB with one store, and the host's work for it."""

    def __init__(self, path, batch_bytes=16 * KIB, seed=0):
        self.engine = RocksEngine(str(path))
        self.state = DiskState(self.engine, NO_FILES, Random(seed), batch_bytes)
        self.store = self.state.open_store(1)
        self.close = self.engine.close

    def put(self, keys, value_bytes=1):
        self.store.put_all((key, (os.urandom(value_bytes), 1)) for key in keys)

    def delete(self, keys):
        for key in keys:
            self.store.delete(key)

    def checkpoint(self):
        stores = self.store.with_siblings()
        piece, *_ = self.store.checkpoint(lambda: chain(*[store.freeze(100) for store in stores]))
        self.engine.flush()
        self.state.space.on_checkpoint_durable(1)
        return decode_reference(piece)

    def idle(self):
        for _ in range(30):
            self.state.maintain()
            if self.store.needs_checkpoint:
                self.checkpoint()
            if self.engine._reclaimer._thread is not None:
                self.engine._reclaimer._thread.join()

    @property
    def file_bytes(self):
        return sum(file["size"] for file in self.engine._db.live_files())


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(reclaiming, "_PAUSE_SECONDS", 0)
    monkeypatch.setattr(reclaiming, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(reclaiming, "_WORTHWHILE_BYTES", 64 * KIB)
    with closing(Node(tmp_path / "store")) as node:
        yield node


def forbid_long_walks(monkeypatch, steps=700):
    """Make an iterator fail if it skips more than `steps` deleted keys and old values."""
    options = rocks_scans._options
    monkeypatch.setattr(rocks_scans, "_options", lambda end, limit, *rest: options(end, limit or steps, *rest))


def first_key(store, prefix, *, reverse=False):
    return next(iter(list(islice(store.keys(prefix, prefix + b"\xff", reverse=reverse), 2))), None)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_scans_equal_those_of_a_dict_across_deletions_puts_and_flushes(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(rocks_scans, "_STEPS_MAX", 2)
    monkeypatch.setattr(gaps, "GAPS_MAX", 3 + 10 * seed)
    random, model, open_scans = Random(seed), {}, []
    keys = sorted(b"%02d" % number + suffix for number in range(40) for suffix in (b"", b"\0"))
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        for step in range(1500):
            low, high = sorted(random.sample(range(len(keys)), 2))
            chance, reverse = random.random(), random.random() < 0.5
            if chance < 0.3:
                value = b"%d" % step if chance < 0.2 else None
                chosen = random.sample(keys, 3) if value else keys[low:high][:20]
                for key in () if value else chosen:
                    engine.note_garbage(key, key, random.randrange(20 * KIB))
                assert engine.write([(key, value) for key in chosen])
                model.update(dict.fromkeys(chosen, value))
            elif chance < 0.303:
                engine.flush()
            else:
                expected = sorted(((key, model[key]) for key in keys[low:high] if model.get(key)), reverse=reverse)
                rows, count = engine.scan(keys[low], keys[high], reverse=reverse), random.randrange(5)
                assert list(islice(rows, count)) == expected[:count], f"seed {seed}, step {step}"
                open_scans.append((rows, expected[count:]))
            while open_scans and random.random() < 0.5:
                rows, expected = open_scans.pop(random.randrange(len(open_scans)))
                assert list(rows) == expected, f"seed {seed}, step {step}"


@pytest.mark.long
@pytest.mark.usefixtures("eager_gaps")
@pytest.mark.parametrize("strategy", ["range", "hash"])
@pytest.mark.parametrize("seed", [0, *long(*range(1, 4))])
def test_a_store_equals_a_dict_across_deletions_splits_snapshots_and_crashes(tmp_path, strategy, seed):
    random, model = Random(seed), {}
    keys = sorted(b"%02d" % number + suffix for number in range(40) for suffix in (b"", b"\0", b"\xff"))
    with ExitStack() as stack:
        node = stack.enter_context(closing(Node(tmp_path / "store", 1000)))
        saved = node.checkpoint(), {}, keys
        for step in range(600):
            store, chance, at, where = node.store, random.random(), random.randrange(len(keys)), (seed, step)
            run = keys[at : at + random.randint(1, 30)]
            if chance < 0.25:
                items = dict.fromkeys(run[:: random.choice([1, 2, 29])], (b"short", step))
                store.put_all(items.items())
                model |= items
            elif chance < 0.5:
                model[run[0]] = (b"long", step, 1, 2, 0, random.randint(1, 50))
                store.put(run[0], model[run[0]])
            elif chance < 0.7:
                for key in run[:: random.choice([1, -1])]:
                    assert store.delete(key) == model.pop(key, None), where
            elif chance < 0.8:
                for key, item in store.delete_first(run[0], run[-1], 100):
                    assert model.pop(key) == item, where
            elif chance < 0.95:
                node.state.maintain()
            elif chance < 0.97:
                saved = node.checkpoint(), dict(model), keys
            elif chance < 0.98:
                *keys, moved = sorted(keys, key=lambda key: token_of(strategy, key))
                finish(store.detach(token_of(strategy, moved), 100, is_hashed=strategy == "hash"))
                model.pop(moved, None)
                keys.sort()
            elif chance < 0.985:
                model = dict.fromkeys(random.sample(keys, 30), (b"received", step))
                finish(store.restore([[(key, *item) for key, item in sorted(model.items())]]))
            else:  # closing flushes the batches after the checkpoint, which `attach` then has to undo
                node.close()
                node = stack.enter_context(closing(Node(node.engine.path, 1000, seed=step + 1)))
                node.state.space.keep(1, saved[0].tables)
                finish(node.store.attach(saved[0]))
                model, keys = dict(saved[1]), saved[2]

            for _ in range(random.randrange(4)):
                start, end = sorted(random.sample(keys, 2))
                start, end = random.choice([(start, end), (start, None), (b"", end)])
                reverse, limit = random.random() < 0.5, random.choice([1, 2, None])
                rows = [row for row in sorted(model.items(), reverse=reverse) if start <= row[0] < (end or b"z")]
                assert list(islice(node.store.items(start, end, reverse=reverse), limit)) == rows[:limit], where
            if step % 5 == 0:
                expiring = sorted((item[5], key) for key, item in model.items() if item[5:])
                assert list(node.store.tracked_tables().by_expiry.irange((0, b""))) == expiring, where


@quick("range")
@pytest.mark.parametrize("order", ["ascending", "descending", "random", "range"])
def test_first_reads_after_mass_deletion_do_not_scan_tombstones(node, monkeypatch, order):
    monkeypatch.setattr(rocks_scans, "_SURVEY_BYTES", 8 * KIB)
    store, kept = node.store, JOBS[1500]
    node.put([b"index/1", *JOBS, b"news/1", b"news/2"])
    deleted = sorted(set(JOBS) - {kept}, reverse=order == "descending")
    if order == "random":
        Random(0).shuffle(deleted)
    if order == "range":
        for start, end in (b"jobs/", kept), (kept + b"\0", b"jobs0"):
            while store.delete_first(start, end, 100):
                pass
    node.delete(deleted)
    store.write_buffer()

    forbid_long_walks(monkeypatch)

    for reverse in False, True:
        assert sorted(store.keys(b"news/", b"news0", reverse=reverse)) == [b"news/1", b"news/2"]
        assert list(store.keys(b"index/", b"index0", reverse=reverse)) == [b"index/1"]
        assert first_key(store, b"jobs/", reverse=reverse) == kept
    assert (store.count(b"news/", b"news0"), store.count(b"jobs/", b"jobs0")) == (2, 1)


def test_read_does_not_scan_old_tombstones_of_adjacent_range(tmp_path, monkeypatch):
    with closing(RocksEngine(str(tmp_path / "store"))) as engine:
        store = DiskStore(DiskState(engine, NO_FILES, Random(0)).space, 1)
        store.put_all([(b"news/1", (b"", 1))])
        store.write_buffer()
        engine.write([(store._prefix + key, None) for key in JOBS])  # the engine knows no gap of these

        forbid_long_walks(monkeypatch)

        assert list(store.keys(b"news/", b"news0", reverse=True)) == [b"news/1"]
        assert store.count(b"news/", b"news0") == 1


@pytest.mark.long
@pytest.mark.parametrize("backlog", [0, 10])
def test_queue_head_reads_scan_few_tombstones_under_steady_load(node, monkeypatch, backlog):
    forbid_long_walks(monkeypatch, 200)
    queues = [(b"fifo/", False), (b"high/", True), (b"more/", False)]

    for number in range(600):
        for prefix, reverse in queues:
            keys = [prefix + b"%04d" % (9999 - at if reverse else at) for at in (number, number - backlog)]
            node.put(keys[:1])
            if number >= backlog:
                assert first_key(node.store, prefix, reverse=reverse) == keys[1]
                node.delete(keys[1:])
                assert (first_key(node.store, prefix, reverse=not reverse) is None) == (backlog == 0)


@pytest.mark.long
@pytest.mark.parametrize("way", ["ascending", "random", "range", "overwritten"])
def test_idle_node_reclaims_space_of_deleted_rows(node, way):
    node.put(keys := JOBS[:200], 10 * KIB)
    node.checkpoint()
    before = node.file_bytes

    if way == "range":
        while node.store.delete_first(b"jobs/", b"jobs0", 1000):
            pass
    elif way == "overwritten":
        node.put(keys)
    else:
        node.delete(Random(0).sample(keys, len(keys)) if way == "random" else keys)
    node.idle()

    assert node.file_bytes < before / 20


@pytest.mark.long
def test_idle_node_reclaims_space_of_dropped_group(node):
    node.put(JOBS[:200], 10 * KIB)
    node.checkpoint()
    before = node.file_bytes

    node.state.drop(1)
    node.idle()

    assert node.file_bytes < before / 20


@pytest.mark.long
def test_idle_node_reclaims_space_after_all_instances_are_deleted(node):
    instances = node.store.open_sibling()
    instances.put_all((key, (os.urandom(10 * KIB), 1)) for key in JOBS[:200])
    node.checkpoint()
    before = node.file_bytes

    for key in JOBS[:200]:
        instances.delete(key)
    node.store.keep_siblings([])
    node.idle()

    assert node.file_bytes < before / 20


@pytest.mark.long
def test_space_reclamation_resumes_after_restart(node):
    node.put(JOBS[:200], 10 * KIB)
    node.checkpoint()
    before = node.file_bytes
    node.delete(JOBS[:200])
    reference = node.checkpoint()
    node.close()

    with closing(Node(node.engine.path)) as node:
        node.state.space.keep(1, reference.tables)
        finish(node.store.attach(reference))
        node.idle()

        assert node.file_bytes < before / 20


@pytest.mark.long
def test_short_run_reclaims_the_space_that_an_earlier_run_has_left(node):
    node.put(JOBS[:200], 10 * KIB)
    node.checkpoint()
    before = node.file_bytes
    node.delete(JOBS[:200])
    node.checkpoint()
    node.close()

    with closing(Node(node.engine.path)) as node:
        until("the overdue compactions have ended", lambda: not node.engine.expedite_compactions())

        assert node.file_bytes < before / 20


@pytest.mark.long
def test_corrupt_garbage_statistics_file_is_ignored(node):
    node.close()
    Path(node.engine.path, "garbage").write_bytes(b"\x93\xc4")

    with closing(Node(node.engine.path)) as node:
        node.put(JOBS[:1])
        node.idle()

        assert list(node.store.keys()) == JOBS[:1]


@pytest.mark.long
def test_puts_and_overwrites_cause_no_checkpoint_and_no_compaction(node):
    for _ in range(3):
        node.put(JOBS[:200], 10 * KIB)
        node.state.maintain()
        assert not node.store.needs_checkpoint
        node.checkpoint()

    node.idle()

    assert node.engine._reclaimer._thread is None


@pytest.mark.long
def test_continuous_deletions_trigger_a_checkpoint(node):
    node.put(JOBS[:300], 10 * KIB)
    node.checkpoint()

    for key in JOBS[:300]:
        node.store.delete(key)
        node.state.maintain()
        if node.store.needs_checkpoint:
            break

    assert 2 * MIB <= node.store.deleted_bytes < 2 * MIB + 11 * KIB  # 128 batches


@quick("80-True")
@pytest.mark.parametrize(("overwritten", "is_dropped"), [(80, True), (10, False)])
def test_overwritten_rows_are_dropped_on_request_if_they_are_many(node, overwritten, is_dropped):
    node.put(JOBS[:400], 10 * KIB)
    node.checkpoint()
    node.engine._db.compact_range(None, None)
    live_bytes = node.file_bytes
    rows = [row for row in node.engine.scan(b"", AFTER_ALL_KEYS) if len(row[1]) > KIB]
    node.engine.write([(key, os.urandom(len(value))) for key, value in rows[:overwritten]])
    node.engine.flush()
    node.idle()
    assert node.file_bytes > live_bytes + overwritten * 9 * KIB

    node.engine.drop_overwritten()
    node.idle()

    assert (node.file_bytes < live_bytes + 50 * KIB) == is_dropped


@pytest.mark.long
def test_large_deletion_stalls_until_space_reclamation_starts(node, monkeypatch):
    monkeypatch.setattr(working_space, "DELETED_BYTES_MAX", MIB)
    node.engine._tune_options()
    node.put(JOBS[:400], 10 * KIB)
    node.delete(JOBS[:250])
    node.state.maintain()
    node.engine._reclaimer._thread.join()
    assert not node.store.is_stalled

    node.delete(JOBS[250:400])

    assert node.store.is_stalled
    assert node.state.needs_attention
    node.state.maintain()
    assert not node.store.is_stalled


def test_garbage_samples_are_bounded_and_preserve_total_bytes(node, monkeypatch):
    monkeypatch.setattr(reclaiming, "_SAMPLES_MAX", 10)
    for key in JOBS[:101]:
        node.engine.note_garbage(key, key, 64 * KIB)
    reclaimer = node.engine._reclaimer

    node.close()

    assert len(reclaimer._garbage) <= 10
    assert sum(each[2] for each in reclaimer._garbage) == 101 * 64 * KIB


def test_only_files_with_a_quarter_of_garbage_are_compacted():
    files = [{"level": 6, "start_key": start, "size": 64 * MIB} for start in (b"a", b"c", b"e", b"g", b"i")]
    files.append({"level": 0, "start_key": b"a", "size": MIB})
    little = (b"b", b"b", 15 * MIB)
    garbage = [little, (b"c1", b"c1", 8 * MIB), (b"d", b"d", 8 * MIB), (b"f", b"h", 64 * MIB)]

    assert reclaiming.plan(garbage, files) == ([[b"c", b"h"]], [little])


@pytest.mark.parametrize("last_level", [0, 6])
def test_sweep_compacts_a_tiny_store_whose_upper_level_is_full_of_overwritten_rows(last_level):
    sizes = [(last_level, 700 * KIB), (0, 6_000 * KIB)]
    files = [{"level": level, "start_key": b"a", "end_key": b"z", "size": size} for level, size in sizes]

    ranges, _ = reclaiming.plan(reclaiming.plan_sweep(files), files)

    assert ranges == [[b"", reclaiming.AFTER_ALL_KEYS]]
