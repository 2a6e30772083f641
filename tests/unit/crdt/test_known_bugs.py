"""Regression tests from the bugs of other CRDT implementations. Each docstring cites its source."""

import itertools

import pytest

from aegis_replication.crdt import (
    DWFlag,
    EWFlag,
    GCounter,
    List,
    LWWMap,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    Replica,
    ResettableCounter,
    RWSet,
    Text,
)
from aegis_replication.errors import BehindStableCut


def test_an_element_removed_on_two_replicas_stays_removed() -> None:
    """riak_dt #82: the copy of a's add came back through c."""
    a, b, c = ORSet("a"), ORSet("b"), ORSet("c")
    a.add("x")
    b.add("x")
    c.merge(a)

    a.remove("x")
    a.merge(b)
    b.remove("x")
    a.merge(c)
    b.merge(a)

    assert "x" not in b
    assert b.value() == set()


def test_merging_older_state_does_not_resurrect_removed_element() -> None:
    """riak_dt #78: foo and bar at 1, baz at 2, C is their union, 1 removes bar, then merges C."""
    one, two, union = ORSet("1"), ORSet("2"), ORSet("3")
    one.add("foo")
    one.add("bar")
    two.add("baz")
    union.merge(one)
    union.merge(two)

    one.remove("bar")
    one.merge(union)

    assert one.value() == {"foo", "baz"}


@pytest.mark.parametrize("kind", [EWFlag, DWFlag])
def test_flag_disabled_on_two_replicas_stays_disabled(kind: type[EWFlag]) -> None:
    """riak_dt #78 and #82 for flags."""
    a, b, c = kind("a"), kind("b"), kind("c")
    a.enable()
    b.enable()
    c.merge(a)

    a.disable()
    a.merge(b)
    b.merge(a)
    b.disable()
    a.merge(c)
    b.merge(a)

    assert b.value() is False


def test_field_removal_concurrent_with_add_keeps_only_the_add() -> None:
    """riak_dt #92 and #93."""
    a, b = ORMap("a"), ORMap("b")
    a.at("f", ORSet).add("x")
    b.merge(a)

    a.remove("f")
    b.at("f", ORSet).add("y")
    a.merge(b)
    without = a.value()
    a.remove("f")
    a.at("f", ORSet).add("z")
    b.at("f", ORSet).add("y")
    a.merge(b)
    b.merge(a)

    assert without == {"f": {"y"}}
    assert a.value() == b.value() == {"f": {"y", "z"}}


def test_counter_reset_preserves_concurrent_increment() -> None:
    """A map's counter holds 5; reset beside an increment of 1 gives 1. Riak's embedded counter gives 6."""
    a, b = ORMap("a"), ORMap("b")
    a.at("n", ResettableCounter).increment(5)
    b.merge(a)

    b.at("n", ResettableCounter).reset()
    a.at("n", ResettableCounter).increment(1)
    a.merge(b)
    b.merge(a)

    assert a.value() == b.value() == {"n": 1}


def test_counter_coalesces_increments_until_its_state_is_observed() -> None:
    counter, other = ResettableCounter("a"), ResettableCounter("b")
    for _ in range(100):
        counter.increment()
    in_one_round = len(counter.context())

    counter.increment()
    read = counter.read()
    counter.increment(10)
    counter.reset(context=read.context)
    other.merge(counter)

    assert in_one_round == 1
    assert counter.value() == other.value() == 10


def test_timestamp_tie_has_same_winner_in_every_merge_order() -> None:
    """rust-crdt #95, the delta CRDT reference code #7, Truxify #13124: the tie kept the local value."""
    for make in (LWWRegister, lambda name: LWWRegister()):
        registers = [make(name) for name in "abc"]
        deltas = [register.set(value, 7) for register, value in zip(registers, ["x", "z", "y"])]
        values = set()
        for order in itertools.permutations(deltas):
            register = LWWRegister()
            for delta in order:
                register.merge(delta)
            values.add(register.value())
        assert len(values) == 1


def test_second_local_write_with_same_timestamp_wins() -> None:
    """actor-ts #950, and the original's register, which diverged."""
    register, other = LWWRegister("a"), LWWRegister("b")

    first = register.set("first", 5)
    second = register.set("second", 5)
    other.merge(second)
    other.merge(first)

    assert register.value() == other.value() == "second"


def test_local_write_wins_despite_lagging_clock() -> None:
    """riak_dt_lwwreg and the original: `set` was ignored when the wall clock was behind."""
    register, other = LWWRegister("a"), LWWRegister("b")
    other.set("ahead", 9_000)
    register.merge(other)

    register.set("mine", 1_000)
    other.merge(register)

    assert register.value() == other.value() == "mine"


def test_equal_concurrent_register_values_are_tracked_separately() -> None:
    """The original keyed them by value, so that one overwrote the other's clock; Rust's crdts #10."""
    a, b, c = MVRegister("a"), MVRegister("b"), MVRegister("c")
    a.set("same")
    b.set("same")
    c.merge(a)

    c.set("after a's")
    c.merge(b)

    assert c.value() == ["same", "after a's"]
    assert c.has_conflict


def test_removals_survive_the_merge_of_a_stale_replica() -> None:
    """The original's ORSet and LWWMap: removals left no trace and came back."""
    elements, entries = ORSet("a"), LWWMap("a")
    elements.add("x")
    entries.set("k", "v", 1)
    stale_elements, stale_entries = elements.copy(), entries.copy()

    elements.remove("x")
    entries.remove("k", 2)
    elements.merge(stale_elements)
    entries.merge(stale_entries)

    assert elements.value() == set()
    assert entries.value() == {}


def test_remove_does_not_affect_unobserved_add() -> None:
    """crdts on the package index: its ORSet is a set of last writes, ordered by a Lamport clock."""
    a, b = ORSet("a"), ORSet("b")
    for _ in range(5):
        b.add("other")
    a.add("x")

    b.remove("x")
    a.merge(b)

    assert "x" in a


def test_equality_takes_removals_into_account() -> None:
    """python3-crdt never compared the remove set."""
    a = ORSet("a")
    a.add("x")
    before = a.copy()

    a.remove("x")
    a.add("y")
    b = a.copy()
    b.remove("y")

    assert a != before
    assert a != b


def test_delta_without_visible_effect_still_advances_context() -> None:
    """Akka: a None delta that did not advance the version broke causal delivery."""
    a, b = ORSet("a"), ORSet("b")
    added = a.add("x")

    removed = a.remove("x")
    b.merge(removed)
    changed = b.merge(added)

    assert b.value() == set()
    assert not changed
    assert b.context() == a.context()


def test_a_map_does_not_resurrect_old_values() -> None:
    """Akka's ORMap: after remove and put, the old value was merged in again."""
    a, b = ORMap("a"), ORMap("b")
    a.at("cart", ORSet).add("old")
    b.merge(a)

    a.remove("cart")
    a.at("cart", ORSet).add("new")
    b.merge(a)
    a.merge(b)

    assert a.value() == b.value() == {"cart": {"new"}}


def test_concurrent_values_of_different_types_under_one_key_merge() -> None:
    """In Akka it can't be repaired."""
    a, b = ORMap("a"), ORMap("b")
    a.at("k", ORSet).add("x")
    b.at("k", ResettableCounter).increment(3)

    a.merge(b)
    b.merge(a)

    assert a.value() == b.value() == {"k": {"ORSet": {"x"}, "ResettableCounter": 3}}
    assert [kind.NAME for kind in a.kinds("k")] == ["ORSet", "ResettableCounter"]


@pytest.mark.long
def test_or_set_matches_observed_remove_model_in_all_orders() -> None:
    """riak_dt pull 78, #113: against the set of (add, seen by a remove) pairs."""
    for order in itertools.permutations(range(6)):
        replicas = [ORSet(name) for name in "abc"]
        model: list[tuple[set[int], set[int]]] = [(set(), set()) for _ in replicas]  # adds known, adds removed

        for step in order:
            at, other = step % 3, (step + 1) % 3
            if step < 3:
                replicas[at].add("x")
                model[at][1].update(model[at][0])  # an add takes the place of those it saw
                model[at][0].add(step)
            elif step == 4:
                replicas[at].remove("x")
                model[at][1].update(model[at][0])
            replicas[other].merge(replicas[at])
            model[other][0].update(model[at][0])
            model[other][1].update(model[at][1])
            for replica, (known, gone) in zip(replicas, model):
                assert ("x" in replica) == bool(known - gone), f"order {order}"


def test_concurrent_text_insertions_do_not_interleave() -> None:
    """RGA may interleave them; forwards, and backwards key by key."""
    base = Text("base")
    base.insert(0, "[]")
    a, b = base.copy("a"), base.copy("b")

    for at, key in enumerate("hello"):
        a.insert(1 + at, key)
    for key in reversed("world"):
        b.insert(1, key)
    a.merge(b)
    b.merge(a)

    assert a.value() == b.value()
    assert a.value() in ("[helloworld]", "[worldhello]")


def test_list_insert_survives_concurrent_deletes_around_it() -> None:
    a = List("a")
    a.insert(0, 1, 2, 3)
    b = a.copy("b")

    a.delete(0, 3)
    b.delete(1)
    b.insert(1, "new")
    a.merge(b)
    b.merge(a)

    assert a.value() == b.value() == ["new"]


def test_the_same_deltas_in_any_order_give_equal_digests() -> None:
    """go-ds-crdt #238, CRDT-Redis #1 and #2: the same operations, different values, when the network reorders."""
    source: list[Replica] = [GCounter("a"), ORSet("a"), Text("a")]
    counter, elements, text = GCounter("a"), ORSet("a"), Text("a")
    made = [
        [counter.increment(n + 1) for n in range(4)],
        [elements.add("x"), elements.add("y"), elements.remove("x"), elements.add("x")],
        [text.insert(0, "ab"), text.insert(2, "c"), text.delete(0), text.insert(0, "z")],
    ]

    for kind, whole, deltas in zip(source, [counter, elements, text], made):
        digests = set()
        for order in itertools.permutations(deltas):
            late = type(kind)()
            for delta in order:
                late.merge(delta)
                late.merge(order[0])
            digests.add(late.digest())
        assert digests == {whole.digest()}


def test_add_after_garbage_collection_survives_collected_remove() -> None:
    """The add's delta doesn't mention the remove. A replica that collects the remove later must not drop the add."""
    a, b = RWSet("a"), RWSet("b")
    a.remove("x")
    b.merge(a)
    cut = a.context()

    a.collect(cut)
    b.merge(a.add("x"))
    seen_at_once = b.value()
    b.collect(cut)
    a.merge(b)

    assert seen_at_once == b.value() == a.value() == {"x"}


def test_add_delivered_out_of_order_survives_garbage_collection() -> None:
    """The add replaced the remove, but the two coexist on a replica that missed the delta between them."""
    a, b = RWSet("a"), RWSet("b")
    a.remove("x")
    b.merge(a)
    a.merge(b)
    cut = a.context()
    late = b.copy("c")

    a.remove("x")  # lost on the way to c, and replaced by
    late.merge(a.add("x"))
    before = late.value()
    late.collect(cut)
    b.collect(cut)

    assert before == late.value() == set(), "the remove that it has seen is still there"
    for one, other in ((late, b), (b, late), (late, a), (a, late), (b, a)):
        one.merge(other)
    assert a.value() == b.value() == late.value() == {"x"}


def test_replica_that_missed_garbage_collection_rejects_later_delta() -> None:
    a, away = RWSet("a"), RWSet("b")
    away.add("y")
    before = away.to_bytes()
    a.remove("x")
    a.collect(a.context())

    with pytest.raises(BehindStableCut, match="Recreate it"):
        away.merge(a.add("x"))

    assert away.to_bytes() == before
