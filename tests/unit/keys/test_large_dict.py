"""Tests that a large memory store causes no long pause for garbage collection or resizing."""

import gc
import sys
import tracemalloc
from random import Random

import pytest

from aegis_replication._keys.store import large_dict
from aegis_replication._keys.store.large_dict import LargeDict
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine.base import finish
from tests.support import variants

KEYS = 30_000


def fill(store, count, seed=0):
    random = Random(seed)
    for version in range(count):
        store.put(random.randbytes(8), (b"value", version))
    return store


def references_visited(*roots):
    """Return how many references a full collection follows from `roots`, without those of classes and functions."""
    visited, seen, stack = 0, set(), list(roots)
    while stack:
        each = stack.pop()
        if gc.is_tracked(each) and id(each) not in seen and not callable(each):
            seen.add(id(each))
            stack += (referents := gc.get_referents(each))
            visited += len(referents)
    return visited


@variants.quick("0")
@pytest.mark.parametrize("seed", range(3))
def test_large_dict_matches_dict_before_and_after_segmentation(seed, monkeypatch):
    monkeypatch.setattr(large_dict, "_UNSEGMENTED_KEYS_MAX", 50)
    random, large, model = Random(seed), LargeDict(), {}

    for number in range(3000):
        key = b"%d" % random.randrange(1 + number // 10)
        if random.random() < 0.7:
            assert large.put(key, (number,)) == model.get(key)
            model[key] = (number,)
        else:
            assert large.pop(key) == model.pop(key, None)
        assert len(large) == len(model)

    assert len(model) > 50
    assert {key: large.get(key) for key in model} == model
    assert large.get(b"absent") is None


@pytest.mark.long
def test_garbage_collector_does_not_traverse_stored_keys():
    settings, frozen = (gc.isenabled(), gc.get_threshold(), list(gc.callbacks)), gc.get_freeze_count()
    store, restored = fill(MemoryStore(), KEYS), MemoryStore()
    finish(restored.restore(store.snapshot(4096)))

    snapshot = store.snapshot(4096)
    fill(store, KEYS // 3, seed=1)
    while store.delete_first(b"", b"\x80", 1000):
        pass

    assert references_visited(store, snapshot) < 1500
    assert references_visited(restored) < 1500
    assert settings == (gc.isenabled(), gc.get_threshold(), gc.callbacks)
    assert gc.get_freeze_count() <= frozen  # the garbage of earlier tests may free frozen objects
    assert sum(map(len, snapshot)) == len(restored) == KEYS


@pytest.mark.long
def test_no_write_rehashes_the_whole_store():
    store, random, largest = fill(MemoryStore(), KEYS // 3), Random(1), 0

    tracemalloc.start()
    try:
        for version in range(KEYS // 2):  # a single dict would double twice
            before = tracemalloc.get_traced_memory()[0]
            store.put(random.randbytes(8), (b"value", version))
            largest = max(largest, tracemalloc.get_traced_memory()[0] - before)
    finally:
        tracemalloc.stop()

    assert largest < 10 * len(store)  # the list of values takes 8 bytes for each key, and a dict over 30


@pytest.mark.long
def test_dropped_store_is_freed_without_garbage_collection():
    value = bytes(100)
    store, references = fill(MemoryStore(), KEYS // 3), sys.getrefcount(value)  # noqa: TID251
    store.put(b"key", (value, 1))

    del store

    assert sys.getrefcount(value) == references  # noqa: TID251
