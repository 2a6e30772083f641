"""Garbage collection of sequences that lose their oldest elements."""

from itertools import permutations
from random import Random

import pytest

from aegis_replication.crdt import List, Text


@pytest.mark.parametrize("kind", [List, Text])
def test_collect_frees_the_deleted_start_of_a_sequence(kind):
    replica = kind("a")
    replica.append("x")
    for letter in "abcde" * 10:
        replica.append(letter)
        replica.delete(0)

    replica.collect(replica.context())

    assert replica.size().entry_count == 1
    assert [*kind.from_bytes(replica.to_bytes()).value()] == ["e"]


@pytest.mark.parametrize("seed", range(10))
def test_collect_neither_loses_nor_reorders_concurrent_edits(seed):
    random, replicas, values, alive = Random(seed), [List(actor) for actor in "abc"], [], set()

    def edit():
        for replica in random.choices(replicas, k=random.randrange(4)):
            if random.random() < 0.8:
                for other in replicas:
                    replica.merge(other.copy())
            if len(replica) > random.randrange(3):
                alive.discard(replica[0])
                replica.delete(0)
            else:
                alive.add(element := random.random())
                replica.insert(random.choice([0, *[len(replica)] * 4]), element)
            values.append(replica.value())

    def exchange():
        for one, other in permutations(replicas, 2):
            one.merge(other.copy())

    for _ in range(6):
        edit()
        exchange()
        cut = replicas[0].context()
        edit()
        exchange()
        for replica in replicas:
            edit()
            before = replica.value()
            replica.collect(cut)
            assert replica.value() == before
        exchange()

        final = replicas[0].value()
        assert all(each.value() == final for each in replicas)
        assert {*final} == alive
        for earlier in values:
            assert [each for each in earlier if each in final] == [each for each in final if each in earlier]


def test_collect_makes_no_search_for_a_deleted_start_if_the_start_is_alive(monkeypatch):
    monkeypatch.delattr("aegis_replication.crdt.sequence._drop_dead_head")
    text = Text("a")
    text.append("ab")
    text.delete(1)

    assert text.collect(text.context()) == 0
