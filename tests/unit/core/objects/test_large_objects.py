"""Tests that incremental work on objects matches the CRDT methods, in steps of bounded cost."""

import sys
from random import Random

import msgspec
import pytest

from aegis_replication._core.objects import methods, reads
from aegis_replication._core.objects.methods import DELETE, Call
from aegis_replication._core.objects.records import read_copy
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from aegis_replication._core.objects.stored import LARGE_BYTES, Stored
from aegis_replication._core.objects.values import unpack
from aegis_replication.crdt import Bag, List, LWWMap, ORMap, ORSet, ResettableCounter, RWSet, Text, _garbage
from aegis_replication.crdt._incremental import state_of
from tests.support import variants
from tests.support.object_lab import finish

KINDS = (Bag, List, LWWMap, ORSet, ResettableCounter, RWSet, Text, ORMap)


def edit(replica, random):
    key, adds = random.randrange(12), random.random() < 0.55
    if isinstance(replica, ORMap):
        return edit(replica.at(key % 2, random.choice(KINDS)), random) if key else replica.remove(0)
    if isinstance(replica, List | Text):
        at = random.choice((0, len(replica), random.randint(0, len(replica))))
        return replica.insert(at, str(key)) if adds or at == len(replica) else replica.delete(at)
    if isinstance(replica, ResettableCounter):
        return replica.increment() if key else replica.reset()
    if not adds:
        return replica.remove(key)
    return replica.set(key, [key]) if isinstance(replica, LWWMap) else replica.add(key)


@variants.quick("RWSet", "ORMap")
@pytest.mark.parametrize("kind", KINDS)
def test_incremental_merge_read_and_collection_match_crdt_methods(kind, monkeypatch):
    monkeypatch.setattr(_garbage, "_DOTS_PER_DELTA", 2)
    for seed in range(5):
        random, one, other, stored = Random(seed), kind("one"), kind("other"), Stored(kind("here"))
        stored.size_bytes = 2 * LARGE_BYTES
        for _ in range(4):
            for _ in range(8):
                finish(stored.merge(edit(one, random), 0))
                edit(other, random)
            finish(stored.merge(other.delta(), 0))
            one.merge(other)
            assert stored.replica == one, seed

            garbage, value = _garbage.Garbage(kind, one.context()), one.value()
            finish(garbage.find(state_of(one).store))
            for delta in garbage.deltas:
                finish(stored.merge(delta, 0))
                one.merge(delta)
                assert one.value() == value, seed
            other.merge(one)

        names = [name for name in ("value", "keys", "items", "elements", "length") if methods.is_query(kind.NAME, name)]
        calls = [Call((), name, (), {}) for name in names]
        calls += [Call((), "get", (1, each), {"default": 7}) for each in KINDS if kind is ORMap]
        for call in calls:
            assert unpack(msgspec.msgpack.decode(finish(reads.answer(stored, call)))) == methods.query(one, call), seed


def longest_step(steps):
    """Return the most function calls that one step makes."""
    counts = [0]

    def count(*_):
        counts[-1] += 1

    sys.setprofile(count)
    try:
        counts.extend(0 for _ in steps)
    finally:
        sys.setprofile(None)
    return max(counts)


@pytest.mark.long
@pytest.mark.parametrize("path", [(), (("key", "ORSet"),)])
def test_step_cost_does_not_grow_with_object_size(path):
    def measure(size):
        here, there, id = ObjectStore("a", ObjectLimits()), ObjectStore("b", ObjectLimits()), ("x", kind)
        third = ObjectStore("c", ObjectLimits())
        change = finish(here.update(*id, Call(path, "update", ([*range(size)],), {}), 0))
        works = [there.merge_copy(*finish(read_copy(here.freeze({})))), third.merge_change("a", 1, change)]
        works += [reads.answer(here.objects[id], Call(path, name, (), {})) for name in ("value", "elements")]
        works += [here.update(*id, Call(path, "clear", (), {}), 0), there.update(*id, Call((), DELETE, (), {}), 0)]
        counts = [*map(longest_step, works)]
        assert not here.objects[id].replica.value()
        assert not there.objects[id].replica.value()
        assert third.objects[id].replica.size().entry_count == size
        return counts

    kind = "ORMap" if path else "ORSet"

    small, large = measure(2_500), measure(10_000)

    assert all(after < 1.5 * before for before, after in zip(small, large, strict=True)), (small, large)
