"""Tests of dotted version vector sets against a model of causality: no false conflicts and no lost writes."""

import random
from typing import Any

import pytest

from aegis_replication.errors import InvalidArgument, UndecodableBytes, UnencodableValue
from aegis_replication.vector_clock import DottedVersionVector, DottedVersionVectorSet, VectorClock
from tests.support import variants


def test_concurrent_writes_become_siblings_until_a_reader_overwrites_them() -> None:
    """Where a version vector with server names would drop one of them, or call old values new."""
    read = VectorClock()
    stored = DottedVersionVectorSet.new("one", "s")

    both = stored.update("two", context=read, server="s")
    after = both.update("three", context=both.join(), server="s")
    half = both.update("four", context=stored.join(), server="s")

    assert sorted(both.values()) == ["one", "two"]
    assert after.values() == ["three"]
    assert sorted(half.values()) == ["four", "two"]
    assert (both.size, both.ids) == (2, ["s"])


def test_sync_keeps_concurrent_values_and_drops_superseded_ones() -> None:
    base = DottedVersionVectorSet.new("old", "s")
    left = base.update("left", context=base.join(), server="s")
    right = base.update("right", context=base.join(), server="t")

    synced = left.sync(right)

    assert synced == right.sync(left) == synced.sync(left, right, base)
    assert sorted(synced.values()) == ["left", "right"]
    assert base.less(synced)
    assert synced.dominates(left)
    assert not left.less(right)


def test_discard_removes_only_values_in_the_read_context() -> None:
    stored = DottedVersionVectorSet.new("seen", "s")
    read = stored.join()

    stored = stored.update("beside", context=VectorClock(), server="s").discard(read)

    assert stored.values() == ["beside"]
    assert stored.discard(stored.join()).values() == []


def test_siblings_can_be_reconciled() -> None:
    stored = DottedVersionVectorSet.new(1, "s").update(5, context=VectorClock(), server="s")

    summed = stored.reconcile(sum, server="t")
    latest = stored.last_write(lambda value: value, server="t")

    assert (summed.values(), latest.values()) == ([6], [5])
    assert stored.less(summed)


@variants.quick("2")
@pytest.mark.parametrize("seed", range(60))
def test_siblings_match_causal_history_model(seed: int) -> None:
    rng = random.Random(seed)
    names = ["s", "t", "u"]
    stored = {name: DottedVersionVectorSet() for name in names}
    known: dict[str, set[int]] = {name: set() for name in names}  # writes seen
    replaced: dict[int, set[int]] = {}  # write -> writes it had read
    reads = [(VectorClock(), frozenset[int]())]

    for write in range(40):
        name = rng.choice(names)
        choice = rng.random()
        if choice < 0.5:
            context, seen = rng.choice(reads)
            stored[name] = stored[name].update(write, context=context, server=name)
            replaced[write] = set(seen)
            known[name] |= {write} | seen
        elif choice < 0.75:
            reads.append((stored[name].join(), frozenset(known[name])))
        else:
            other = rng.choice(names)
            stored[name] = stored[name].sync(stored[other])
            known[name] = known[name] | known[other]
        gone = set().union(*(replaced[each] for each in known[name]))
        assert set(stored[name].values()) == known[name] - gone, f"seed {seed}, write {write}"
        again = DottedVersionVectorSet.from_bytes(stored[name].to_bytes())
        assert again == stored[name] == DottedVersionVectorSet.from_json(stored[name].to_json())


@pytest.mark.parametrize(
    "text", ['[["s",0,[]]]', '[["s",1,"x"]]', '[["s",1,[]],["s",2,[]]]', '[["s",1,["x","y"]]]', '[["s",1]]', "7"]
)
def test_malformed_json_raises_undecodable_bytes(text: str) -> None:
    with pytest.raises(UndecodableBytes):
        DottedVersionVectorSet.from_json(text)


def test_unencodable_sibling_error_gives_its_path() -> None:
    stored = DottedVersionVectorSet.new({"at": [1, {2: "x"}]}, "t").update("fine", context=VectorClock(), server="s")

    with pytest.raises(
        UnencodableValue, match=r"values\(\)\[1\]\['at'\]\[1\] can't be encoded as JSON: the key 2"
    ) as refused:
        stored.to_json()

    assert refused.value.path == "values()[1]['at'][1]"
    assert DottedVersionVectorSet.from_bytes(stored.to_bytes()) == stored


def test_sets_of_equal_values_hash_alike() -> None:
    """1 equals True in Python, and a list has no hash."""
    one, other = DottedVersionVectorSet.new([1], "s"), DottedVersionVectorSet.new([True], "s")

    assert one == other
    assert hash(one) == hash(other)


def test_dotted_version_vector_is_an_alias_of_the_set() -> None:
    assert DottedVersionVector is DottedVersionVectorSet


def test_integer_server_id_keeps_siblings() -> None:
    stored = DottedVersionVectorSet.new("a", 1)  # type: ignore[arg-type]  # as callers do who don't check types

    assert stored.update("b", context=VectorClock(), server=1).values() == ["b", "a"]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "call",
    [
        lambda empty: type(empty)(["s"]),
        lambda empty: type(empty)({"s": 1}),
        lambda empty: type(empty)({"s": (1,)}),
        lambda empty: empty.update("x", context=None, server="s"),
        lambda empty: empty.discard(b"encoded"),
        lambda empty: empty.sync([empty]),
        lambda empty: empty.less(VectorClock()),
        lambda empty: empty.dominates(None),
        lambda empty: empty.reconcile("x", server="s"),
        lambda empty: empty.new("x", "s").last_write("time", server="s"),
        lambda empty: empty.last_write(len, server="s"),
        lambda empty: empty.new("x", ["s"]),
    ],
)
def test_bad_input_raises_invalid_argument(call: Any) -> None:
    with pytest.raises(InvalidArgument):
        call(DottedVersionVectorSet())


def test_context_may_be_a_dict() -> None:
    stored: Any = DottedVersionVectorSet.new("a", "s")

    assert stored.update("b", context={"s": 1}, server="s").values() == ["b"]
