"""Tests that calls which applications repeat execute about as many lines at ten times the size."""

import sys
import tracemalloc
from functools import partial
from random import Random

import pytest

from aegis_replication._core.objects import reads
from aegis_replication._core.objects.methods import Call
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from aegis_replication._core.objects.stored import LARGE_BYTES, Stored
from aegis_replication.crdt import Bag, GSet, List, ORMap, ORSet, ResettableCounter, Text
from aegis_replication.vector_clock import VersionVector


def count_lines(work):
    lines, previous = 0, sys.gettrace()

    def count(*_):
        nonlocal lines
        lines += 1
        return count

    sys.settrace(count)
    try:
        work()
    finally:
        sys.settrace(previous)
    return lines


def growth(step):
    """Return the cost of ten calls of `step(number)` after 600 calls, divided by their cost after 60."""

    def run(numbers):
        for number in numbers:
            step(number)

    run(range(60))
    small = count_lines(partial(run, range(60, 70)))
    run(range(70, 600))
    return count_lines(partial(run, range(600, 610))) / small


EDITS = {
    "random": (List, lambda items, n: items.insert(n * 7919 % (len(items) + 1), n)),
    "typed": (Text, lambda text, n: text.append("x")),
    "typed backwards": (Text, lambda text, n: text.insert(0, "x")),
    "among tombstones": (Text, lambda text, n: text.delete(0, len(text)) if text else text.append("xy")),
    "text in a map": (ORMap, lambda map, n: map.at(0, Text).append("x" if 0 in map else "y")),
    "many texts": (ORMap, lambda map, n: map.at(n, Text).append("x")),
    "set in a map": (ORMap, lambda map, n: map.at(0, ORSet).add(n // 2)),
}


@pytest.mark.long
@pytest.mark.parametrize("name", ["random", "typed", "typed backwards", "among tombstones"])
def test_cost_of_the_delta_of_one_edit_does_not_grow(name):
    kind, edit = EDITS[name]
    here, there = kind("a"), kind("b")

    def step(number):
        for source, target in (here, there), (there, here):
            edit(source, number)
            target.merge(source.delta(target.context()))

    assert growth(step) < 1.5


@pytest.mark.long
@pytest.mark.parametrize("name", EDITS)
def test_cost_of_concurrent_edits_does_not_grow(name):
    kind, edit = EDITS[name]
    here, there = kind("here"), kind("there")

    def step(number):
        mine, theirs = edit(here, number), edit(there, number)
        here.merge(theirs)
        there.merge(mine)

    assert growth(step) < 1.5


@pytest.mark.long
def test_cost_of_edit_does_not_grow_with_missing_deltas():
    here, there = Text("here"), Text("there")

    def step(_):
        there.append("lost")
        here.merge(there.append("x"))
        here.append("y")

    assert growth(step) < 1.5


@pytest.mark.long
def test_cost_of_edit_with_recent_read_context_does_not_grow():
    text = Text("a")

    def step(number):
        read = text.context()
        text.append("xy")
        text.delete(number)
        text.insert(number, "z", context=read)

    assert growth(step) < 1.5


@pytest.mark.long
@pytest.mark.parametrize(("kind", "path"), [("Text", ()), ("ORMap", (("key", "Text"),))])
def test_cost_of_editing_object_through_two_nodes_does_not_grow(kind, path):
    stores = [ObjectStore(actor, ObjectLimits()) for actor in "ab"]

    def edits(number):
        for here, there in (stores, reversed(stores)):
            change = yield from here.update("x", kind, Call(path, "insert", (number, "x" * 20), {}), 0)
            yield from there.merge_change(here.actor, number + 1, change)

    assert growth(lambda number: [*edits(number)]) < 1.5
    assert stores[0].find("x", kind).likely_bytes > LARGE_BYTES


@pytest.mark.parametrize("kind", [GSet, ORSet])
def test_cost_of_length_of_set_does_not_grow(kind):
    stored = Stored(kind("a"))
    stored.size_bytes = 2 * LARGE_BYTES

    assert growth(lambda n: (stored.replica.add(n), *reads.answer(stored, Call((), "length", (), {})))) < 1.5


@pytest.mark.parametrize("is_nested", [False, True])
def test_cost_of_counting_one_element_does_not_grow_if_deltas_are_sent(is_nested):
    here, there = (ORMap(actor) if is_nested else Bag(actor) for actor in "ab")
    mine, theirs = (each.at("likes", Bag) if is_nested else each for each in (here, there))

    def step(number):
        there.merge(mine.add("post", 2))
        here.merge(theirs.remove("post"))
        assert mine.count("post") == theirs.count("post") == number + 1

    assert growth(step) < 1.1


def test_add_to_bag_does_not_copy_earlier_adds():
    bag = Bag("a")
    for _ in range(1_000):
        bag.add("post").to_bytes()

    tracemalloc.start()
    bag.add("post")
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert peak_bytes < 5_000


def test_cost_of_filling_bag_is_linear():
    small, large = (count_lines(partial(list, map(Bag("a").add, range(size)))) for size in (50, 500))

    assert large < 15 * small


def test_cost_of_collecting_deleted_passage_is_linear():
    def cost(size):
        text = Text("a")
        for _ in range(size):
            text.append("x")
        text.delete(0, size)
        return count_lines(lambda: text.collect(text.context()))

    assert cost(200) < 15 * cost(20)


def test_cost_of_version_vector_does_not_grow_with_its_gaps():
    seen, random = VersionVector(), Random(1)

    def step(_):
        seen.add(dot := ("a", random.randint(1, 10**6)))
        assert seen.covers(VersionVector.of([dot]))

    assert growth(step) < 1.5


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "step"),
    [
        (ResettableCounter, lambda counter, n: (counter.increment(), counter.reset())),
        (Bag, lambda bag, n: (bag.add(n), bag.discard(n))),
        (ORMap, lambda map, n: (map.at(n, Bag).add(0), map.remove(n))),
    ],
)
def test_counts_that_were_reset_take_no_memory(kind, step):
    replica = kind("a")

    tracemalloc.start()
    try:
        for number in range(300):
            step(replica, number)
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()

    makers = [tracemalloc.Filter(True, f"*/crdt/{name}.py") for name in ("counters", "sets")]
    assert len(snapshot.filter_traces(makers).traces) < 300
