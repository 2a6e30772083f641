"""Tests that pickling or copying a replica, a delta or a context has the effect of `to_bytes`."""

import copy
import pickle  # noqa: TID251  # users' programs pickle
from pathlib import Path

import pytest

from aegis_replication._core.objects.methods import Call, change
from aegis_replication.crdt import KINDS, Bag, Delta, LWWMap, ORMap, ORSet, ResettableCounter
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
def test_exported_replica_has_the_same_state_and_no_actor(name, export):
    replica = KINDS[name]("a")
    replica.subscribe(lambda change: None)
    for method, *args in CALLS[name]:
        change(replica, Call((), method, tuple(args), {}), 1)

    sent, delta = export(replica), export(replica.delta())

    assert (type(sent), sent.actor, type(delta)) == (type(replica), None, Delta)
    assert sent.to_bytes() == delta.to_bytes() == replica.to_bytes()


def test_replica_is_pickled_without_its_clock():
    replica = LWWMap("a", clock=lambda: 1.0)
    replica.set("key", 1)

    assert pickled(replica) == replica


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
