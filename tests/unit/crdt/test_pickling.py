"""Tests of pickling and copying replicas, deltas and contexts."""

import copy
import io
import pickle  # noqa: TID251  # users' programs pickle
import threading
import time
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from aegis_replication._core.objects.methods import Call, change
from aegis_replication.crdt import (
    KINDS,
    Bag,
    BoundedCounter,
    Delta,
    LWWMap,
    LWWRegister,
    ORMap,
    ORSet,
    ResettableCounter,
)
from aegis_replication.errors import ContextTooOld
from aegis_replication.vector_clock import VectorClock, VersionVector
from tests.fuzz.object_samples import CALLS

GOLDEN = Path(__file__).parents[2] / "golden" / "crdts-0.3.0.pickle"


class Owned:
    """A mixin with a slot, an instance dict and a constructor of its own."""

    __slots__ = ()

    def __init__(self, owner, shop):
        super().__init__()
        self.owner, self.shop, self.itself = owner, shop, self


class Cart(Owned, ORSet):
    __slots__ = ("__dict__", "shop")


class Basket(Owned, Bag):
    __slots__ = ("__dict__", "shop")


class Stock(Owned, Bag):
    pass


class Stamp(Owned, VectorClock):
    __slots__ = ("__dict__", "shop")


class Seen(Owned, VersionVector):
    pass


class Device:
    """A clock that refers to another object."""

    def __init__(self, part=None):
        self.part = part

    def __call__(self):
        return 100.0

    @classmethod
    def now(cls):
        return 100.0


class Titled(LWWRegister):
    """A subclass with its own form of pickled state."""

    def __getstate__(self):
        return self.title

    def __setstate__(self, state):
        self.title = state


def pickled(value):
    return pickle.loads(pickle.dumps(value))


EXPORTS = pytest.mark.parametrize("export", [pickled, copy.copy, copy.deepcopy])
COUNTS = {
    "counter": (ResettableCounter, lambda counter, by: counter.increment(by), lambda counter: counter.reset(), 2),
    "bag": (Bag, lambda bag, by: bag.add("x", by), lambda bag: bag.discard("x"), {"x": 2}),
    "map": (ORMap, lambda map, by: map.at("x", ResettableCounter).increment(by), lambda map: map.remove("x"), {"x": 2}),
}


@EXPORTS
@pytest.mark.parametrize("is_delta", [True, False], ids=["delta", "state"])
@pytest.mark.parametrize("name", COUNTS)
def test_increment_after_an_export_survives_a_reset_of_what_was_exported(name, is_delta, export):
    kind, add, reset, expected = COUNTS[name]
    here, there = kind("a"), kind("b")
    delta = add(here, 5)
    sent = export(delta if is_delta else here)

    add(here, 2)
    there.merge(sent)
    here.merge(reset(there))
    there.merge(here.delta(there.context()))

    assert here.value() == there.value() == expected


@EXPORTS
def test_increment_after_the_export_of_a_nested_counter_survives_its_reset(export):
    counter = ORMap("a").at("outer", ORMap).at("x", ResettableCounter)
    counter.increment(5)
    sent = export(counter)

    counter.increment(2)
    counter.reset(context=sent.context())

    assert (sent.value(), counter.value()) == (5, 2)


def test_increment_survives_a_reset_with_the_context_of_an_earlier_delta():
    counter = ResettableCounter("a")
    context = counter.increment(5).context

    counter.increment(2)
    counter.reset(context=context)

    assert counter.value() == 2


@EXPORTS
@pytest.mark.parametrize("name", CALLS)
def test_exported_replica_has_the_same_state_and_not_the_same_actor(name, export):
    replica = KINDS[name]("a")
    replica.subscribe(lambda change: None)
    for method, *args in CALLS[name]:
        change(replica, Call((), method, tuple(args), {}), 1)

    sent, delta = export(replica), export(replica.delta())

    assert (type(sent), type(delta)) == (type(replica), Delta)
    assert sent.actor not in ("a", None) if export is pickled else sent.actor is None
    assert sent.to_bytes() == delta.to_bytes() == replica.to_bytes()


@pytest.mark.parametrize("name", CALLS)
def test_original_and_each_load_of_its_pickle_can_write_and_merge(name):
    original = KINDS[name]("a")
    saved = pickle.dumps(original)
    replicas = [original, pickle.loads(saved), pickle.loads(saved)]

    for replica in replicas:
        for method, *args in CALLS[name]:
            change(replica, Call((), method, tuple(args), {}), 1)
        original.merge(replica)

    assert len({each.actor for each in replicas}) == 3
    assert all(each.merged(original) == original for each in replicas)


def test_pickled_replica_without_an_actor_gets_none():
    assert pickled(ORSet()).actor is None


def test_pickled_bounded_counter_has_its_rights_only_under_the_old_id():
    (counter := BoundedCounter("a")).increment(5)

    assert (pickled(counter).rights(), pickled(counter).copy("a").rights()) == (0, 5)


def test_pickled_replica_still_refuses_older_reads():
    counter = ResettableCounter("a")
    old = counter.context()
    counter.refuse_older_reads(counter.increment().context)

    with pytest.raises(ContextTooOld):
        pickled(counter).reset(context=old)


WRITES = {
    LWWRegister: LWWRegister.set,
    LWWMap: lambda map, value: map.set("x", value),
    ORMap: lambda map, value: map.at("outer", ORMap).at("x", LWWRegister).set(value),
}


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize(
    "clock",
    [time.time, Device(), Device().__call__, Device.now, partial(abs, 100), datetime(2020, 1, 1, tzinfo=UTC).timestamp],
)
def test_later_write_of_a_pickled_replica_wins(kind, clock):
    mine, peer = pickled(kind("a", clock=clock)), kind("b", clock=lambda: 50.0)
    WRITES[kind](peer, "earlier")

    peer.merge(WRITES[kind](mine, "later"))

    assert "later" in peer.to_json()


def test_subclass_with_its_own_state_keeps_a_clock_that_refers_to_it():
    device, peer = Device(), LWWRegister("b", clock=lambda: 50.0)
    device.part = Titled("a", clock=device)
    device.part.title = "note"
    peer.set("earlier")

    sent = pickled(device.part)
    sent.set("later")
    peer.merge(Delta.from_bytes(sent.to_bytes()))

    assert (sent.title, peer.value()) == ("note", "later")


@pytest.mark.parametrize("clock", [lambda: 1.0, Device(threading.Lock()).__call__])
def test_replica_whose_clock_pickle_refuses_is_not_pickled_without_it(clock):
    with pytest.raises((pickle.PicklingError, TypeError)):
        pickle.dumps(LWWMap("a", clock=clock))


@pytest.mark.parametrize("part", [int | None, tuple[int, ...], NotImplemented])
def test_pickled_replica_keeps_a_clock_that_refers_to_a_singleton(part):
    mine, peer = pickled(LWWRegister("a", clock=Device(part))), LWWRegister("b", clock=lambda: 50.0)
    peer.set("earlier")

    peer.merge(mine.set("later"))

    assert peer.value() == "later"


@EXPORTS
def test_exported_context_is_mutable_even_if_the_original_was_hashed(export):
    context = ResettableCounter("a").increment().context
    hash(context)

    assert export(context).event("a") == ("a", 2)


@pytest.mark.parametrize("kind", [Cart, Basket, Stock, Stamp, Seen])
def test_pickled_subclass_keeps_its_attributes(kind):
    original = kind("ada", "north")

    sent = pickled(original)

    assert (type(sent), sent, sent.owner, sent.shop) == (kind, original, "ada", "north")
    assert sent.itself is sent


def test_pickles_of_an_earlier_release_can_be_updated_independently():
    """The file has a Bag, its copy and its delta, a counter and a clock. The two bags share a leaf."""
    bag, other, delta, counter, clock = pickle.loads(GOLDEN.read_bytes())

    bag.add("x")
    other.add("x", 10)
    other.merge(delta)
    counter.increment()

    assert (bag.value(), other.value()) == ({"x": 3}, {"x": 12})
    assert (counter.value(), clock.increment("a").to_dict()) == (2, {"a": 2})


def test_pickled_replica_names_only_this_package_and_builtins():
    packages = set()

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            packages.add(module.partition(".")[0])
            return super().find_class(module, name)

    Unpickler(io.BytesIO(pickle.dumps(ORSet("a")))).load()

    assert packages - {"builtins"} == {"aegis_replication"}
