"""Tests of actor retirement: retired actors don't grow the state, and misuse of their ids raises a typed error."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from aegis_replication.crdt import (
    BoundedCounter,
    Delta,
    GCounter,
    LWWMap,
    ORMap,
    ORSet,
    PNCounter,
    ResettableCounter,
    Text,
)
from aegis_replication.errors import (
    ActorReused,
    BehindStableCut,
    ContextNotSeen,
    ContextTooOld,
    InvalidArgument,
    MergeMismatch,
    UndecodableBytes,
)
from aegis_replication.vector_clock import VersionVector
from tests.support import variants


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "change"),
    [
        (GCounter, lambda each: each.increment()),
        (PNCounter, lambda each: each.decrement()),
        (BoundedCounter, lambda each: each.increment()),
        (ORSet, lambda each: each.add("x")),
        (LWWMap, lambda each: each.set("k", "v")),
        (ORMap, lambda each: each.at("n", ResettableCounter).increment()),
    ],
)
def test_state_size_does_not_grow_with_retired_actors(kind: Any, change: Callable[[Any], Delta]) -> None:
    """This models a process that gets a new actor id at each start: two replicas, one of which is always new."""
    stays = kind("stays")
    sizes = {}

    for number in range(1, 1_001):
        comes = stays.copy(f"incarnation-{number}")
        stays.merge(change(comes))
        comes.merge(change(stays))
        stays.merge(comes)
        stays.collect(stays.context(), retired=[f"incarnation-{number}"])
        sizes[number] = len(stays.to_bytes())

    assert stays.size().actor_count == 2
    assert sizes[1_000] <= sizes[10] + 40, "numbers grow by some bytes, nothing else does"
    assert kind is not GCounter or stays.value() == 2_000


def test_context_read_before_retirement_stays_valid_until_next_collection() -> None:
    server, left = ORSet("server"), ORSet("left")
    left.add("x")
    server.merge(left)
    read = server.read()

    server.collect(read.context, retired=["left"])
    seen = server.has_seen(read.context)
    server.remove("x", context=read.context)
    server.collect(server.context())  # the name is forgotten

    assert seen
    assert server.value() == set()
    with pytest.raises((ContextTooOld, ContextNotSeen)):
        server.remove("x", context=read.context)


def test_replica_unaware_of_retirement_converges_after_merge() -> None:
    one, left = ORMap("one"), ORMap("left")
    left.at("t", Text).append("abc")
    left.at("s", ORSet).add("x")
    one.merge(left)
    other = one.copy("other")
    cut = one.context()

    one.collect(cut, retired=["left"])
    one.at("t", Text).delete(1)
    one.at("s", ORSet).remove("x")
    other.at("t", Text).insert(3, "d")
    late = other.at("s", ORSet).add("y")
    other_told = one.delta(other.context())
    one.merge(late)
    one.merge(other.delta(one.context()))
    other.merge(other_told)

    assert one == other
    assert one.value() == {"t": "acd", "s": {"y"}}
    assert other.context().actors == ["(retired)", "one", "other"]


def test_replicas_with_conflicting_retirement_order_cannot_merge() -> None:
    one = ORSet("one")
    for name in ("x", "y"):
        left = one.copy(name)
        one.merge(left.add(name))
    other = one.copy("other")
    cut = one.context()

    one.collect(cut, retired=["x"])
    other.collect(cut, retired=["y"])

    with pytest.raises(MergeMismatch, match="retired 'x' where the other retired 'y'"):
        one.merge(other)
    assert one.value() == {"x", "y"}


def test_retired_actor_id_cannot_be_reused() -> None:
    replica, left = ORSet("a"), ORSet("left")
    left.add("x")
    replica.merge(left)
    replica.collect(replica.context(), retired=["left"])
    delta = left.add("after it had left")

    with pytest.raises(ActorReused, match="'left' is used twice: it was retired"):
        replica.copy("left")
    with pytest.raises(ActorReused, match="has written since it was retired at its dot 1"):
        replica.merge(delta)
    with pytest.raises(ActorReused):
        left.merge(replica)
    with pytest.raises(ActorReused):
        ORSet("left").merge(replica)
    assert replica.value() == {"x"}
    assert left.value() == {"x", "after it had left"}


def test_state_older_than_retirement_history_is_rejected() -> None:
    replica, left = ORSet("a"), ORSet("left")
    delta = left.add("x")
    replica.merge(left)
    away = replica.copy("away")
    replica.collect(replica.context(), retired=["left"])
    replica.collect(replica.context())

    for old in (delta, away, ORSet("b").add("never asked anybody")):
        with pytest.raises(BehindStableCut, match=r"Recreate .* from a copy"):
            replica.merge(old)
    away.add("y")
    with pytest.raises(BehindStableCut, match="away"):
        away.merge(replica)

    assert replica.merge(ORSet("fresh")) is False
    assert replica.value() == {"x"}
    assert away.value() == {"x", "y"}


@pytest.mark.parametrize(
    ("retired", "reason"),
    [
        (["a"], "'a' can't be retired here: .* own actor id"),
        (["(retired)"], "can't be retired here"),
        (["late"], r"actor 'late' can't be retired at this cut, which has \[\(1, 1\)\] of its dots"),
        (["gap"], "use a cut that includes all of them"),
    ],
)
def test_actor_that_may_still_write_cannot_be_retired(retired: list[str], reason: str) -> None:
    replica, late, gap = ORSet("a"), ORSet("late"), ORSet("gap")
    replica.add("x")
    replica.merge(late.add("x"))
    gap.add("lost on the way")
    replica.merge(gap.add("x"))
    cut = replica.context()
    replica.merge(late.add("y"))
    before = replica.to_bytes()

    with pytest.raises(InvalidArgument, match=reason):
        replica.collect(cut, retired=retired)

    assert replica.to_bytes() == before


def test_actor_id_reserved_for_retired_actors_is_rejected() -> None:
    for use in (lambda: ORSet("(retired)"), lambda: ORSet("a").copy("(retired)")):
        with pytest.raises(InvalidArgument, match="reserved for retired actors"):
            use()


@variants.quick(
    "retired0-inconsistent with the stable cut",
    "retired2-not contiguous",
    "retired3-retired twice",
    "retired4-still have dots of their own",
)
@pytest.mark.parametrize(
    ("retired", "reason"),
    [
        ([], "inconsistent with the stable cut"),
        ([["x", 0, 1]], "inconsistent with the stable cut"),
        ([["x", 0, 1], ["y", 2, 1]], "not contiguous"),
        ([["x", 0, 1], ["x", 1, 1]], "retired twice"),
        ([["a", 0, 1], ["y", 1, 1]], "still have dots of their own"),
        ([["x", 0, 0], ["y", 0, 2]], "give a whole number from 1"),
        ([["x", 0], ["y", 1, 1]], "not the body"),
        (7, "not the body"),
    ],
)
def test_from_bytes_rejects_inconsistent_retirements(retired: Any, reason: str) -> None:
    replica = ORSet("a")
    for name in ("x", "y"):
        replica.merge(replica.copy(name).add(name))
    replica.add("z")
    replica.collect(replica.context(), retired=["x", "y"])
    version, kind, body = msgspec.msgpack.decode(replica.to_bytes())
    assert body[5] == [["x", 0, 1], ["y", 1, 1]]

    forged = msgspec.msgpack.encode([version, kind, [*body[:5], retired]])

    with pytest.raises(UndecodableBytes, match=reason):
        ORSet.from_bytes(forged)


def test_retiring_an_unknown_actor_has_no_effect() -> None:
    replica = ORSet("a")
    replica.add("x")

    replica.collect(replica.context(), retired=["never seen"])

    assert replica.context() == VersionVector({"a": 1})
    assert ORSet.from_bytes(replica.to_bytes()) == replica


def test_only_old_reads_are_too_old_after_a_retirement_is_forgotten() -> None:
    server = ORSet("server")
    server.merge(ORSet("phone").add("x"))
    old = server.context()
    for retired in (["phone"], []):
        server.add("y")
        server.refuse_older_reads(server.context())
        server.collect(server.context(), retired=retired)

    server.remove("x", context=server.context())

    assert server.value() == {"y"}
    with pytest.raises(ContextTooOld):
        server.remove("y", context=old)


@pytest.mark.parametrize("kind", [GCounter, PNCounter, ResettableCounter, BoundedCounter])
def test_collected_counter_with_a_huge_sum_can_be_loaded(kind: Any) -> None:
    counter = kind("a")
    for actor in "bc":
        counter.merge(kind(actor).increment(2**62))

    counter.collect(counter.context(), retired=["b", "c"])

    assert kind.from_bytes(counter.to_bytes()).value() == 2**63


@pytest.mark.parametrize("kind", [Text, ResettableCounter, LWWMap])
def test_new_replica_refuses_deltas_after_a_collection_until_it_merges_a_full_state(kind: Any) -> None:
    updates = {Text: lambda each: each.append("a"), LWWMap: lambda each: each.set(each.actor, 1)}
    update = updates.get(kind) or kind.increment
    source, new = kind("a"), kind("new")
    old = update(kind("b"))
    source.merge(old)
    source.collect(source.context())

    with pytest.raises(BehindStableCut, match="must merge a full state"):
        new.merge(update(source))
    new.merge(source)
    new.merge(old)

    assert new == source


def test_new_set_accepts_deltas_after_a_collection_because_it_has_no_garbage() -> None:
    source, new = ORSet("a"), ORSet("new")
    old = source.add("x")
    source.collect(source.context())

    new.merge(source.add("y"))
    new.merge(old)

    assert new.value() == {"x", "y"}


def test_new_replica_of_a_type_without_garbage_merges_deltas_from_before_a_collection() -> None:
    here, new = ORSet("here"), ORSet("new")
    old = [here.add("x"), here.add("y")]
    here.collect(here.context())

    for delta in (here.remove("x"), *old):
        new.merge(delta)

    assert new == here


def test_empty_delta_from_before_a_retirement_changes_nothing() -> None:
    here = ORSet("here")
    here.merge(ORSet("phone").add("x"))
    here.collect(here.context())
    there = here.copy("there")
    here.collect(here.context(), retired=["phone"])

    empty = there.remove("absent")

    assert not here.merge(empty)
    assert here.delta().join(empty) == here.delta()


def collected_replicas() -> tuple[ORSet, ORSet]:
    """Return two equal replicas whose stable cut has a dot of the actor "left"."""
    server = ORSet("server")
    server.merge(ORSet("left").add("tea"))
    server.collect(server.context())
    return server, server.copy("phone")


def test_replica_merges_a_retirement_before_its_own_call_of_collect() -> None:
    server, phone = collected_replicas()
    cut = server.context()
    server.collect(cut, retired=["left"])
    server.add("milk")
    phone.add("rice")

    phone.merge(server)
    phone.collect(cut, retired=["left"])
    server.merge(phone)

    assert phone.value() == {"tea", "milk", "rice"}
    assert phone.to_bytes() == server.to_bytes()


def test_merge_names_the_replica_that_missed_the_cut_of_a_retirement() -> None:
    server, phone = collected_replicas()
    server.add("milk")
    server.collect(server.context(), retired=["left"])

    with pytest.raises(BehindStableCut, match=r"this replica \('phone'\)"):
        phone.merge(server)
