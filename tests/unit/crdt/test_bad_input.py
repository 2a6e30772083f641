"""Tests of invalid input to CRDTs: each misuse raises a typed error and leaves the replica unchanged."""

import enum
import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from aegis_replication.crdt import (
    KINDS,
    BoundedCounter,
    Delta,
    GCounter,
    GSet,
    List,
    LWWMap,
    LWWRegister,
    MaxRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    ResettableCounter,
    Text,
)
from aegis_replication.errors import (
    ActorReused,
    AegisError,
    BehindStableCut,
    ContextNotSeen,
    ContextTooOld,
    IncompatibleVersion,
    InvalidArgument,
    MergeMismatch,
    UndecodableBytes,
    UnencodableValue,
)
from aegis_replication.vector_clock import VersionVector
from aegis_replication.vector_clock.codec import pack
from tests.support import variants


@pytest.mark.parametrize(
    "misuse",
    [
        lambda: GCounter(""),
        lambda: ORSet("a").merge(ORSet("b").to_bytes()),
        lambda: ORSet("a").remove(1, context=ORSet("b").read()),
        lambda: ORMap("a").get("key", "Text"),
        lambda: [*map(ORMap("a").at, "kk", (Text, type("Note", (Text,), {})))],
        lambda: GCounter(1.5),  # type: ignore[arg-type]
        lambda: GCounter("a").increment(0),
        lambda: GCounter("a").increment(-1),
        lambda: GCounter("a").increment(True),
        lambda: GCounter("a").increment(2**63),
        lambda: BoundedCounter("a", bound=1.5),  # type: ignore[arg-type]
        lambda: BoundedCounter("a").transfer("a", 1),
        lambda: LWWRegister().set("x", -1),
        lambda: LWWRegister().set("x", "now"),  # type: ignore[arg-type]
        lambda: LWWRegister().set(float("nan"), 1),
        lambda: LWWRegister().set({1: 2}, 1),
        lambda: LWWRegister().set({"a": {1, 2}}, 1),
        lambda: LWWRegister().set(2**64, 1),
        lambda: LWWRegister().set("\ud800", 1),
        lambda: LWWRegister().set(object(), 1),
        lambda: MaxRegister("a").set(float("inf")),
        lambda: MaxRegister("a").set("5"),  # type: ignore[arg-type]
        lambda: ORSet("a").add(1.5),
        lambda: ORSet("a").add(True),
        lambda: ORSet("a").add(["x"]),
        lambda: ORSet("a").add(("x", 1.0)),
        lambda: ORSet("a").add("\ud800"),
        lambda: LWWMap("a").set(None, 1),
        lambda: LWWMap("a").set("k", 1, -1),
        lambda: ORMap("a").at("k", GCounter),
        lambda: ORMap("a").at("k", int),  # type: ignore[type-var]
        lambda: ORMap("a").at("k", ORSet).merge(ORSet("b")),
        lambda: ORMap("a").at("k", ORSet).delta(),
        lambda: ORMap("a").at("k", ORSet).collect(VersionVector()),
        lambda: Text("a").insert(1, "x"),
        lambda: Text("a").insert(0, 5),  # type: ignore[arg-type]
        lambda: Text("a").delete(0),
        lambda: ORSet("a").merge(GSet("b")),
        lambda: BoundedCounter("a", bound=1).merge(BoundedCounter("b", bound=2)),
    ],
)
def test_api_misuse_raises_invalid_argument(misuse: Callable[[], object]) -> None:
    with pytest.raises(InvalidArgument):
        misuse()


@variants.quick("<lambda>4-value3-value['a']['b']")
@pytest.mark.parametrize(
    ("value", "path"),
    [
        ((1, 2), "value"),
        ([0, (1, 2)], "value[1]"),
        ({"seats": [{1: "A"}]}, "value['seats'][0]"),
        ({"a": {"b": {3}}}, "value['a']['b']"),
        ([float("inf")], "value[0]"),
        ([2**64], "value[0]"),
    ],
)
@pytest.mark.parametrize(
    "put",
    [
        lambda value: LWWRegister("a").set(value, 1),
        lambda value: MVRegister("a").set(value),
        lambda value: LWWMap("a").set("k", value, 1),
        lambda value: LWWMap("a").update({"k": value}, 1),
        lambda value: List("a").append(value),
    ],
)
def test_value_that_cannot_round_trip_is_rejected_with_its_path(
    put: Callable[[Any], object], value: Any, path: str
) -> None:
    with pytest.raises(UnencodableValue) as refused:
        put(value)

    assert refused.value.path == path


def test_merging_different_types_raises_merge_mismatch() -> None:
    elements = ORSet("a")

    with pytest.raises(MergeMismatch, match="a GSet can't be merged into a ORSet"):
        elements.merge(GSet("b").add("x"))

    assert elements.value() == set()


def test_reused_actor_id_is_detected_on_merge() -> None:
    """antidote #129, riak_kv pull 814: a backup was restored, and its replica wrote on under the same name."""
    replica = ORSet("a")
    replica.add("x")
    restored = ORSet.from_bytes(replica.to_bytes(), "a")
    replica.add("y")
    restored.add("z")
    third = replica.copy("c")

    with pytest.raises(ActorReused, match=r"dot \('a', 2\)"):
        third.merge(restored)
    with pytest.raises(ActorReused):
        replica.merge(restored)
    restored.add("w")
    with pytest.raises(ActorReused, match="Give the restored or cloned replica a new actor id"):
        replica.merge(restored)

    assert third == replica
    assert replica.value() == {"x", "y"}


@pytest.mark.parametrize(
    ("make", "first", "second"),
    [
        (MVRegister, lambda each: each.set("x"), lambda each: each.set("y")),
        (LWWRegister, lambda each: each.set(1, 5), lambda each: each.set(True, 5)),
        (LWWMap, lambda each: each.set("k", 1, 5), lambda each: each.set("k", 2, 5)),
        (PNCounter, lambda each: each.increment(5), lambda each: each.decrement(5)),
        (ResettableCounter, lambda each: each.increment(5), lambda each: each.decrement(5)),
        (Text, lambda each: each.insert(0, "x"), lambda each: each.insert(0, "y")),
        (ORSet, lambda each: each.add("x"), lambda each: each.add("y")),
    ],
)
def test_same_dot_with_different_values_raises_actor_reused(
    make: Callable[[str], Any], first: Callable[[Any], Delta], second: Callable[[Any], Delta]
) -> None:
    one, twin, third = make("a"), make("a"), make("c")
    first(one)
    second(twin)
    third.merge(one)
    before = third.to_bytes()

    with pytest.raises(ActorReused):
        third.merge(twin)

    assert third.to_bytes() == before


def test_context_with_unseen_writes_is_rejected_until_merged() -> None:
    here, there = ORSet("a"), ORSet("b")
    there.add("x")
    read = there.read()

    with pytest.raises(ContextNotSeen, match="merge first"):
        here.remove("x", context=read.context)
    here.merge(there)
    here.remove("x", context=read.context)

    assert here.value() == set()


def test_garbage_collection_cut_must_be_seen_and_monotonic() -> None:
    counter, other = ResettableCounter("a"), ResettableCounter("b")
    other.increment()
    counter.increment()
    early = counter.read()
    counter.merge(other)

    with pytest.raises(ContextNotSeen):
        counter.collect(VersionVector({"z": 1}))
    counter.collect(counter.context())
    with pytest.raises(InvalidArgument, match="must include the previous one"):
        counter.collect(early.context)
    with pytest.raises(ContextTooOld, match="read again"):
        counter.reset(context=early.context)

    assert counter.value() == 2


def test_reset_with_context_older_than_collection_cut_is_rejected() -> None:
    """A context from before the cut would take 5 of 7 here, while elsewhere 7 is one number already."""
    a, b = ResettableCounter("a"), ResettableCounter("b")
    b.merge(a.increment(5))
    old = b.context()
    b.merge(a.increment(2))
    a.merge(b)
    cut = a.context()

    for each in (a, b):
        each.refuse_older_reads(cut)
    with pytest.raises(ContextTooOld, match="read again"):
        a.reset(context=old)
    a.reset(context=cut)
    b.merge(a)
    for each in (a, b):
        each.collect(cut)
    a.merge(b)

    assert a.value() == b.value() == 0


def test_replica_that_missed_garbage_collection_cannot_merge() -> None:
    here, away = LWWMap("a"), LWWMap("b")
    away.set("k", "old", 5)
    here.set("k", "new", 6)
    here.remove("k", 7)
    here.collect(here.context())

    with pytest.raises(BehindStableCut, match="Recreate it"):
        here.merge(away)
    with pytest.raises(BehindStableCut):
        away.merge(here)
    fresh = LWWMap("c")
    fresh.merge(here)

    assert here.value() == fresh.value() == {}
    assert fresh == here


def test_bytes_from_a_newer_version_are_refused() -> None:
    newer = msgspec.msgpack.encode([2, "ORSet", []])

    for decode in (ORSet.from_bytes, Delta.from_bytes):
        with pytest.raises(IncompatibleVersion, match="version 2"):
            decode(newer)


@variants.quick("body6", "body7", "body11", "body12", "body13")
@pytest.mark.parametrize(
    "body",
    [
        None,
        [],
        [None, [], [], [], [], []],
        [5, [], [], [], []],  # settings of a type that has none
        [None, ["b", "a"], [], [], []],  # actors not sorted
        [None, ["a", "a"], [], [], []],
        [None, [1], [], [], []],
        [None, ["a"], [[0, 1]], [], []],  # half a run
        [None, ["a"], [[1, 1, 1]], [], []],  # no such actor
        [None, ["a"], [[-1, 1, 1]], [], []],
        [None, ["a"], [[0, 2, 1]], [], []],
        [None, ["a"], [[0, 1, 1]], [["x", [0, 2, True]]], []],  # a dot outside the context
        [None, ["a"], [[0, 1, 1]], [["x", [0, 1, 1]]], []],  # a payload that is none
        [None, ["a"], [[0, 1, 1]], [["x", [0, 1]]], []],
        [None, ["a"], [[0, 1, 1]], [[1.5, [0, 1, True]]], []],
        [None, ["a"], [[0, 1, 1]], [["x", 7]], []],
        [None, ["a"], [[0, 1, 1]], 7, []],
    ],
)
def test_from_bytes_rejects_malformed_state(body: Any) -> None:
    with pytest.raises(UndecodableBytes):
        ORSet.from_bytes(pack("ORSet", body))


def test_from_bytes_rejects_map_with_unsupported_value_type() -> None:
    for name in ("GCounter", "Unheard", 5):
        with pytest.raises(UndecodableBytes):
            ORMap.from_bytes(pack("ORMap", [None, [], [], [[name, "k", []]], []]))


@variants.quick("Text")
@pytest.mark.parametrize("name", KINDS)
def test_corrupt_bytes_raise_only_aegis_errors(name: str) -> None:
    """Truncated or randomly changed bytes either decode to a state or raise AegisError."""
    replica = example(name)
    encoded = replica.to_bytes()
    rng = random.Random(3)
    kind: Any = KINDS[name]

    for cut in range(len(encoded)):
        with pytest.raises(UndecodableBytes):
            kind.from_bytes(encoded[:cut])
    for _ in range(500):
        damaged = bytearray(encoded)
        damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        try:
            state = kind.from_bytes(bytes(damaged))
            state.value()
            assert kind.from_bytes(state.to_bytes()) == state
        except AegisError:
            pass


def example(name: str) -> Any:
    kind: Any = KINDS[name]
    replica = kind("a")
    for method, arguments in (
        ("increment", (3,)),
        ("enable", ()),
        ("add", ("x",)),
        ("append", ("hello",)),
    ):
        if hasattr(replica, method):
            getattr(replica, method)(*arguments)
    if name == "LWWMap":
        replica.set("k", {"a": [1]}, 5)
    elif name.endswith("Register"):
        replica.set(5)
    elif name == "ORMap":
        replica.at("k", ORMap).at("s", ORSet).add("x")
    return replica


def test_string_is_rejected_where_a_collection_is_expected() -> None:
    for misuse in (
        lambda: ORSet("a").update("abc"),
        lambda: ORSet("a").update(b"abc"),
        lambda: GSet("a").collect(VersionVector(), retired="abc"),
    ):
        with pytest.raises(InvalidArgument, match="wrap it in a list"):
            misuse()
    with pytest.raises(InvalidArgument, match="give a dict"):
        LWWMap("a").update("abc")  # type: ignore[arg-type]


def test_numpy_numbers_are_stored_as_builtin_numbers() -> None:
    numpy = pytest.importorskip("numpy")
    two = numpy.int64(2)

    def made(two: Any, half: Any) -> list[bytes]:
        counter, bounded, elements, values = PNCounter("a"), BoundedCounter("a", bound=two), ORSet("a"), LWWMap("a")
        counter.increment(two)
        bounded.increment(two)
        bounded.decrement(two)
        elements.update([two, ("x", two)])
        values.set(two, [two, half], two)
        highest = MaxRegister("a")
        highest.set(half)
        text = Text("a")
        text.insert(0, "abcd")
        text.delete(two, two)
        return [each.to_bytes() for each in (counter, bounded, elements, values, highest, text)]

    assert made(two, numpy.float32(0.5)) == made(2, 0.5)


class Label(str):
    """A string type from a third-party library, such as numpy.str_."""


def test_str_subclasses_are_stored_as_plain_str() -> None:
    def made(text: Any) -> list[Any]:
        elements, values = ORSet(text), LWWMap(text)
        elements.add(text)
        elements.add((text, 1))
        values.set(text, [text], 1)
        assert {type(each) for each in elements.value()} == {str, tuple}
        return [each.to_bytes() for each in (elements, values)]

    assert made(Label("a")) == made("a")


def test_enum_members_are_rejected_as_values() -> None:
    with pytest.raises(UnencodableValue, match="a Level can't round-trip"):
        LWWMap("a").set("level", Level.HIGH)
    with pytest.raises(InvalidArgument, match="HIGH"):
        ORSet("a").add(Level.HIGH)


class Level(enum.IntEnum):
    HIGH = 3
