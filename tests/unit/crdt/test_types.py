"""Tests of each CRDT's documented behaviour, beyond the merge laws."""

import copy

import pytest

from aegis_replication.crdt import (
    KINDS,
    Bag,
    BoundedCounter,
    Change,
    Delta,
    DWFlag,
    EWFlag,
    GCounter,
    GSet,
    List,
    LWWMap,
    LWWRegister,
    MaxRegister,
    MinRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    Replica,
    ResettableCounter,
    RWSet,
    Text,
    TwoPSet,
)
from aegis_replication.errors import InsufficientRights
from aegis_replication.vector_clock import HybridTimestamp


def test_readme_examples_work() -> None:
    counter, remote = GCounter("n1"), GCounter("n2")
    register, elements = LWWRegister(), ORSet("n1")

    counter.increment(5)
    remote.increment()
    counter.merge(remote)
    register.set("value", 1_700_000_000_000)
    elements.add("item")
    elements.add("other")
    elements.remove("item")

    assert (counter.value(), counter.node_value("n1"), counter.node_value("n3")) == (6, 5, 0)
    assert register.value() == "value"
    assert elements.value() == {"other"}


def test_pn_counter_can_go_negative() -> None:
    counter = PNCounter("a")

    counter.increment(2)
    counter.decrement(5)

    assert counter.value() == counter.node_value("a") == -3


def test_two_phase_set_cannot_re_add_removed_element() -> None:
    elements = TwoPSet("a")

    elements.remove("never was")
    elements.add("x")
    elements.add("never was")
    elements.remove("x")
    elements.add("x")

    assert elements.value() == {"never was"}
    assert elements.is_removed("x")
    assert not elements.is_removed("never was")


def test_g_set_add_is_idempotent() -> None:
    elements = GSet("a")

    first, second = elements.add("x"), elements.add("x")

    assert elements.elements() == ["x"]
    assert not first.is_empty
    assert second.is_empty


def test_concurrent_add_wins_in_or_set_and_loses_in_rw_set() -> None:
    for kind, expected in ((ORSet, {"x"}), (RWSet, set[str]())):
        one, other = kind("a"), kind("b")
        one.add("x")
        other.merge(one)

        one.remove("x")
        other.add("x")
        one.merge(other)
        other.merge(one)

        assert one.value() == other.value() == expected
        one.add("x")
        assert one.value() == {"x"}


def test_concurrent_enable_wins_in_ew_flag_and_loses_in_dw_flag() -> None:
    for kind, expected in ((EWFlag, True), (DWFlag, False)):
        one, other = kind("a"), kind("b")
        before = one.value()

        one.enable()
        other.merge(one)
        one.disable()
        other.enable()
        one.merge(other)
        other.merge(one)

        assert before is False
        assert one.value() is other.value() is expected
        one.enable()
        assert bool(one) is True


def test_bag_counts_occurrences_of_elements() -> None:
    one, other = Bag("a"), Bag("b")
    one.add("x", 3)
    other.merge(one)

    one.remove("x", 5)
    other.remove("x", 2)
    other.add("y")
    one.merge(other)

    assert one.count("x") == 0
    assert one.value() == {"y": 1}
    one.add("y", 2)
    assert one.elements() == ["y", "y", "y"]
    assert len(one) == 3
    one.discard("y")
    assert "y" not in one


def test_max_and_min_registers_converge_to_extreme_value() -> None:
    for kind, expected in ((MaxRegister, 2.5), (MinRegister, -1)):
        one, other = kind("a"), kind("b")

        for value in (1, 2.5, 2):
            one.set(value)
        other.set(-1)
        one.merge(other)
        other.merge(one)

        assert one.value() == other.value() == expected
    assert MaxRegister("a").value() is None


def test_lww_register_keeps_the_newest_write() -> None:
    register = LWWRegister.with_value({"a": [1, None, True, 1.5, b"x"]}, 10, "n1")

    older = register.set_if_newer("older", 10)
    newer = register.set_if_newer("newer", HybridTimestamp(10, 1))

    assert older.is_empty
    assert not newer.is_empty
    assert (register.value(), register.is_set, register.timestamp) == ("newer", True, 10)
    register.set([1])
    value = register.value()
    value.append(2)
    assert register.value() == [1], "what comes out is a copy"
    assert LWWRegister().value() is None
    assert LWWRegister().timestamp is None


def test_mv_register_keeps_concurrent_values() -> None:
    one, other = MVRegister("a"), MVRegister("b")

    one.set("x")
    other.set("y")
    one.merge(other)

    assert (one.get(), one.value_count, one.has_conflict) == (["x", "y"], 2, True)
    one.set("z")
    assert one.get() == ["z"]
    one.clear()
    assert one.get() == []


def test_lww_map_supports_dict_operations() -> None:
    entries = LWWMap("a")

    entries.set("b", 1, 5)
    entries.set("a", [2], 5)
    entries.remove("b", 6)
    entries.remove("never was")

    assert entries.value() == {"a": [2]}
    assert (entries.keys(), len(entries), "b" in entries, entries.get("b", 9)) == (["a"], 1, False, 9)
    assert (entries["a"], [*entries], entries.items()) == ([2], ["a"], [("a", [2])])
    with pytest.raises(KeyError):
        entries["b"]


def test_bulk_update_returns_a_single_delta() -> None:
    elements, entries, other = ORSet("a"), LWWMap("a"), LWWMap("b")
    elements.add("x")
    entries.set("k", "old", 9)

    added = elements.update(["x", "y", "x"])
    written = entries.update({"k": "new", "l": [1]}, 5)
    other.merge(written)

    assert elements.value() == {"x", "y"}
    assert sorted(added.store) == ["x", "y"]
    assert entries.value() == other.value() == {"k": "new", "l": [1]}
    assert elements.update([]).is_empty
    assert entries.update({}).is_empty


def test_or_map_supports_nested_maps() -> None:
    one, other = ORMap("a"), ORMap("b")

    one.at("user", ORMap).at("tags", ORSet).add("x")
    one.at("user", ORMap).at("name", LWWRegister).set("Ada", 1)
    delta = one.at("user", ORMap).at("bio", Text).insert(0, "hello")
    other.merge(delta)
    only_the_delta = other.value()
    other.merge(one)

    assert only_the_delta == {"user": {"bio": "hello"}}
    assert other.value() == {"user": {"tags": {"x"}, "name": "Ada", "bio": "hello"}}
    assert other.to_json() == '{"user":{"bio":"hello","name":"Ada","tags":["x"]}}'
    assert (other.keys(), len(other), "user" in other, [*other]) == (["user"], 1, True, ["user"])
    assert other.get("user", ORMap) == other.value()["user"]
    assert other.get("user", ORSet, "none") == "none"
    other.remove("user", ORMap)
    assert other.value() == {}


def test_nested_value_handle_stays_valid_after_remove_and_merge() -> None:
    entries, other = ORMap("a"), ORMap("b")
    text, elements = entries.at("t", Text), entries.at("s", ORSet)
    text.insert(0, "hello")
    other.merge(entries)

    entries.remove("t")
    removed = text.value()
    other.at("t", Text).insert(5, "!")
    entries.merge(other)
    text.insert(0, "x")
    elements.add("y")

    assert removed == ""
    assert entries.value() == {"s": {"y"}, "t": text.value()}
    assert set(text.value()) == {"!", "x"}
    assert entries.at("t", Text) is text


def test_or_map_accepts_only_resettable_types() -> None:
    for kind in KINDS.values():
        assert issubclass(kind, Replica)
        if kind.IS_RESETTABLE:
            assert ORMap("a").at("k", kind).value() in (0, None, [], set(), {}, "", False)

    assert {name for name, kind in KINDS.items() if not kind.IS_RESETTABLE} == {
        "GCounter",
        "PNCounter",
        "BoundedCounter",
        "TwoPSet",
    }


def test_bounded_counter_decrement_needs_transferred_rights() -> None:
    one, other = BoundedCounter("a", bound=0), BoundedCounter("b", bound=0)
    one.increment(10)
    other.merge(one)

    with pytest.raises(InsufficientRights) as error:
        other.decrement(4)
    one.transfer("b", 6)
    other.merge(one)
    other.decrement(4)
    one.merge(other)

    assert (error.value.actor, error.value.wanted, error.value.available) == ("b", 4, 0)
    assert (one.value(), one.bound, one.rights(), one.rights("b")) == (6, 0, 4, 2)


def test_list_and_text_support_sequence_operations() -> None:
    values, text = List("a"), Text("a")

    values.append(1, [2], None)
    values.insert(1, "x")
    values.delete(2)
    text.append("hallo")
    text.delete(1)
    text.insert(1, "e")
    text.insert(len(text), " 👋")

    assert values.value() == [*values] == [1, "x", None]
    assert (values[1], len(values)) == ("x", 3)
    assert str(text) == text.value() == "hello 👋"
    assert len(text) == 7
    assert text.insert(0, "").is_empty


def test_watchers_receive_changed_keys_and_origin() -> None:
    entries, other = ORMap("a"), ORMap("b")
    told: list[Change] = []
    below: list[Change] = []
    stop = entries.subscribe(told.append)
    entries.at("s", ORSet).subscribe(below.append)

    entries.at("s", ORSet).add("x")
    other.at("s", ORSet).add("y")
    other.at("n", ResettableCounter).increment()
    entries.merge(other)
    entries.merge(other)
    stop()
    stop()
    entries.at("s", ORSet).add("z")

    assert [(change.keys, change.is_local) for change in told] == [(("s",), True), (("s", "n"), False)]
    assert [(change.keys, change.is_local) for change in below] == [(("x",), True), (("y",), False), (("z",), True)]


def test_write_with_read_context_replaces_only_values_that_were_read() -> None:
    """As with dotted version vectors, the write is concurrent with all values that its context doesn't cover."""
    register = MVRegister("server")
    register.set("first")
    ours, theirs = register.read(), register.read()

    register.set("ours", context=ours.context)
    register.set("theirs", context=theirs.context)

    assert register.value() == ["ours", "theirs"]
    register.set("both", context=register.read().context)
    assert register.value() == ["both"]


def test_size_reports_entries_actors_and_encoded_bytes() -> None:
    elements = ORSet("a")
    for number in range(100):
        elements.add(number)
    for number in range(40):
        elements.remove(number)

    size = elements.size()

    assert (size.entry_count, size.seen_count, size.actor_count, size.gap_count) == (60, 100, 1, 0)
    assert size.encoded_bytes == len(elements.to_bytes())


def test_garbage_collection_drops_metadata_and_keeps_values() -> None:
    counter, entries, text = ResettableCounter("a"), LWWMap("a"), Text("a")
    for number in range(50):
        counter.increment()
        counter.context()
        entries.set(number, "v", 1)
        text.insert(number, "x")
    for number in range(49):
        entries.remove(number)
    text.delete(10, 40)

    gone = [each.collect(each.context()) for each in (counter, entries, text)]

    assert gone == [49, 49, 50]
    assert counter.value() == 50
    assert entries.value() == {49: "v"}
    assert text.value() == "x" * 10
    assert [each.size().entry_count for each in (counter, entries, text)] == [1, 1, 1]
    text.insert(10, "!")
    assert text.value() == "x" * 10 + "!"


def test_serialization_keeps_state_but_not_actor_id() -> None:
    elements = ORSet("a")
    elements.add(("x", 1, b"y"))

    again = ORSet.from_bytes(elements.to_bytes(), "b")
    again.add("z")

    assert again.actor == "b"
    assert again.value() == {("x", 1, b"y"), "z"}
    assert again.merged(elements).actor is None
    assert elements.value() == {("x", 1, b"y")}
    assert ORSet.from_bytes(ORSet("c").to_bytes()) == ORSet("d")


def test_to_json_encodes_bytes_tuples_and_non_string_keys() -> None:
    entries = LWWMap("a")
    entries.set(2, b"ab", 1)
    entries.set("x", {"b": 1.5, "a": None}, 1)

    elements = ORSet("a")
    elements.add(("t", 1))

    assert entries.to_json() == '[[2,"YWI="],["x",{"a":null,"b":1.5}]]'
    assert elements.to_json() == '[["t",1]]'


def test_timestamp_ties_are_broken_by_value_not_actor() -> None:
    """A name may change when its actor is retired."""
    for first, second in (("a", "b"), ("b", "a")):
        one, other = LWWMap(first), LWWMap(second)
        base = LWWMap("c").set("removed", 1, 1)
        for each in (one, other):
            each.merge(base)
        one.set("k", "x", 5)
        other.set("k", "y", 5)
        one.set("removed", 2, 7)
        other.remove("removed", 7)

        one.merge(other)
        other.merge(one)

        assert one.value() == other.value() == {"k": "y", "removed": 2}


def test_grow_only_values_keep_writes_concurrent_with_key_removal() -> None:
    a, b = ORMap("a"), ORMap("b")
    a.at("tags", GSet).add("x")
    a.at("best", MaxRegister).set(10)
    a.at("least", MinRegister).set(10)
    b.merge(a)

    for key in ("tags", "best", "least"):
        a.remove(key)
    b.at("tags", GSet).add("x")
    b.at("best", MaxRegister).set(7)
    b.at("least", MinRegister).set(12)
    a.merge(b)
    b.merge(a)

    assert a.value() == b.value() == {"tags": {"x"}, "best": 7, "least": 12}


def test_objects_in_a_map_share_the_actor_id_that_it_draws() -> None:
    entries = ORMap()
    views = entries.at("a", ResettableCounter), entries.at("b", ORMap).at("c", ResettableCounter)

    for view in 2 * views:
        view.increment()

    assert [*entries.context().actors] == [entries.actor] == [*{view.actor for view in views}]
    assert entries.value() == {"a": 2, "b": {"c": 2}}


def test_removed_keys_are_freed_unless_a_handle_is_held() -> None:
    entries = ORMap("a")
    held = entries.at("held", ORSet)
    held.add("x")
    for number in range(100):
        entries.at(number, ORSet).add("x")
        entries.remove(number)
    entries.remove("held")

    assert list(entries._store) == [("ORSet", "held")]
    held.add("y")
    del held
    assert entries.value() == {"held": {"y"}}


def test_copy_and_deepcopy_write_under_their_own_actor_ids() -> None:
    counter = GCounter("a")
    counter.increment()

    for twin in (copy.copy(counter), copy.deepcopy(counter)):
        assert twin.actor is None
        counter.merge(twin.increment())

    assert counter.value() == 3


def test_restarted_replica_without_an_actor_id_loses_no_update() -> None:
    server = GCounter("server")

    for visits in 5, 3:
        counter = GCounter()
        for _ in range(visits):
            server.merge(counter.increment())

    assert server.value() == 8


def test_set_if_newer_keeps_newest_write_in_any_order() -> None:
    entries = LWWMap("a")
    entries.set_if_newer("k", "new", 200)
    entries.set_if_newer("k", "old", 100)
    entries.remove_if_newer("gone", 300)
    entries.set_if_newer("gone", "old", 250)

    assert entries.value() == {"k": "new"}
    assert entries.remove_if_newer("k", 150).is_empty


def test_slices_of_a_list_hold_plain_values() -> None:
    values = List("a")
    values.append([1], {"b": 2}, "c")

    assert values[0:2] == [[1], {"b": 2}]


def test_none_in_mv_register_replicates_as_a_value() -> None:
    here, there = MVRegister("a"), MVRegister("b")

    there.merge(here.set(None))

    assert there.value() == [None]


def test_nested_watcher_sees_removal_of_its_key_and_later_updates() -> None:
    entries, mirror = ORMap("a"), List()
    entries.at("outer", ORMap).at("list", List).subscribe(lambda change: mirror.merge(change.delta))
    entries.at("outer", ORMap).at("list", List).append(1)

    entries.remove("outer")
    assert mirror.value() == []
    assert ("ORMap", "outer") in entries._views  # or Python's collector would free the watcher
    entries.at("outer", ORMap).at("list", List).append(2)

    assert mirror.value() == [2]


def test_subscribing_below_a_removed_key_keeps_the_enclosing_views() -> None:
    entries = ORMap("a")
    inner = entries.at("outer", ORMap).at("list", List)
    entries.remove("outer")

    inner.subscribe(print)

    assert ("ORMap", "outer") in entries._views


def test_update_whose_nested_watcher_raised_can_be_removed_by_a_peer() -> None:
    here = ORMap("a")
    here.at("s", ORSet).update(range(40))
    there = here.copy("b")
    here.merge(there.at("s", ORSet).add("builds the index"))
    stop = here.at("s", ORSet).subscribe(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        here.at("s", ORSet).add("x")
    stop()
    there.merge(here)

    here.merge(Delta.from_bytes(there.at("s", ORSet).remove("x").to_bytes()))

    assert here == there


def test_watcher_can_remove_the_key_that_was_merged() -> None:
    inbox = ORMap("a")
    inbox.subscribe(lambda change: change.is_local or inbox.remove("job"))

    inbox.merge(ORMap("b").at("job", Text).append("x"))

    assert inbox.value() == {}


def test_removed_inner_map_is_freed() -> None:
    entries = ORMap("a")
    entries.at("outer", ORMap).at("tags", ORSet).add("x")

    entries.remove("outer")

    assert not entries.has_field("outer", ORMap)


def test_removed_text_leaves_only_a_marker_until_a_collection() -> None:
    entries = ORMap("a")
    entries.at("outer", ORMap).at("text", Text).append("a secret")

    entries.remove("outer")

    assert ("outer" in entries, entries.value(), b"secret" in entries.to_bytes()) == (False, {}, False)
    entries.collect(entries.context())
    assert not entries.delta().store


def test_local_update_reaches_the_innermost_watcher_first_with_a_delta_of_its_type() -> None:
    entries, kinds = ORMap("a"), []
    for each in (entries, entries.at("note", Text)):
        each.subscribe(lambda change: kinds.append(change.delta.kind))

    entries.at("note", Text).append("x")

    assert kinds == [Text, ORMap]
