"""Compares the resettable counts of objects with a model: the sum of the updates that no removal has seen."""

from collections import Counter
from random import Random

import msgspec
import pytest

from aegis_replication._core.objects import reads
from aegis_replication._core.objects.methods import DELETE, Call
from aegis_replication._core.objects.records import decode_change, read_copy
from aegis_replication._core.objects.store import ObjectLimits, ObjectStore
from aegis_replication._core.objects.values import unpack
from aegis_replication.crdt import Bag, Delta, ORMap, ResettableCounter
from aegis_replication.simulation.objects.scenario import ObjectClient
from tests.support import variants
from tests.support.object_lab import Lab, finish

MAP = ("map", "ORMap")
COUNTER, BAG = (("x", "ResettableCounter"),), (("y", "ORMap"), ("z", "Bag"))
REMOVALS = [(COUNTER, "reset", ()), (BAG, "discard", ("p",)), ((), "remove", ("x",)), ((), "remove", ("y",))]


class Model:
    """Records the updates of all stores. The counts are the counter x, and the elements p and q of the bag."""

    def __init__(self, monkeypatch, random):
        self.random, self.updates, self.undone, self.reads = random, {}, set(), []
        update = ObjectStore.update

        def recorded(store, name, kind, call, wall_ms):
            seen, before = dict(store.seen), counts_of(store)
            change = yield from update(store, name, kind, call, wall_ms)
            if change or not call.is_counting(kind):
                self._record(store, call, seen, before)
            return change

        monkeypatch.setattr(ObjectStore, "update", recorded)

    def next_call(self, store):
        random = self.random
        if random.random() < 0.1:
            read = unpack(msgspec.msgpack.decode(finish(reads.answer(store.find(*MAP), Call((), "read", (), {})))))
            self.reads.append((read.context, dict(store.seen)))
        if random.random() < 0.01:
            return Call((), DELETE, (), {})
        if random.random() < 0.12:
            has_context = self.reads and random.random() < 0.6
            return Call(*random.choice(REMOVALS), {"context": random.choice(self.reads[-3:])[0]} if has_context else {})
        if random.random() < 0.5:
            return Call(COUNTER, random.choice(("increment", "decrement")), (random.randint(1, 1000),), {})
        return Call(BAG, random.choice(("add", "add", "remove")), (random.choice("pq"), random.randint(1, 1000)), {})

    def counts(self):
        totals = Counter()
        for id in self.updates.keys() - self.undone:
            name, amount = self.updates[id]
            totals[name] += amount
        return {"x": totals["x"], "p": max(0, totals["p"]), "q": max(0, totals["q"])}

    def _record(self, store, call, seen, before):
        if call.is_counting("ORMap"):
            name, amount = "x" if call.path == COUNTER else call.args[0], call.args[-1]
            amount = {"decrement": -amount, "remove": -min(amount, before[name])}.get(call.method, amount)
            self.updates[store.actor, store.seen[store.actor]] = name, amount
            return
        if "context" in call.kwargs:
            seen = next(seen for context, seen in reversed(self.reads) if context == call.kwargs["context"])
        names = "xpq" if call.method == DELETE else {(): "x", ("x",): "x", ("p",): "p", ("y",): "pq"}[call.args]
        self.undone |= {id for id, (name, _) in self.updates.items() if name in names and id[1] <= seen.get(id[0], 0)}


def counts_of(store):
    root = store.find(*MAP).replica.copy()
    bag = root.at("y", ORMap).at("z", Bag)
    return {"x": root.get("x", ResettableCounter, 0), "p": bag.count("p"), "q": bag.count("q")}


def history(model):
    """Return three stores that have lost, repeated and reordered each other's changes, and those changes."""
    random, sent = model.random, []
    stores = [ObjectStore(actor, ObjectLimits()) for actor in "abc"]
    for _ in range(150):
        store, other = random.sample(stores, 2)
        call = model.next_call(store)
        has_read = all(store.seen.get(actor, 0) >= last for _, seen in model.reads[-3:] for actor, last in seen.items())
        if (has_read or not call.kwargs) and (change := finish(store.update(*MAP, call, 0))):
            sent.append((store.actor, store.seen[store.actor], change))
        if random.random() < 0.2:
            finish(other.merge_copy(*finish(read_copy(store.freeze(other.seen)))))
        deliver(other, random.choices(sent[-20:], k=30) if sent else [])
    return stores, sent


def deliver(store, changes):
    for actor, number, change in changes:
        if store.is_next(actor, number):
            finish(store.merge_change(actor, number, change))


@variants.quick("0", "1")
@pytest.mark.parametrize("seed", range(30))
def test_removal_undoes_exactly_the_updates_that_it_has_seen(seed, monkeypatch):
    model = Model(monkeypatch, Random(seed))
    stores, sent = history(model)

    for store in stores:
        deliver(store, sent)

    assert [*map(counts_of, stores)] == [model.counts()] * 3
    assert len({store.find(*MAP).replica.digest() for store in stores}) == 1


@variants.quick("0")
@pytest.mark.parametrize("seed", range(10))
def test_deltas_with_tallies_merge_in_any_order_and_grouping(seed, monkeypatch):
    random = Random(seed)
    stores, sent = history(Model(monkeypatch, random))
    deliver(stores[0], sent)
    deltas, merged = [decode_change(change)[1] for _, _, change in sent * 2], ORMap()

    random.shuffle(deltas)
    for one, other in zip(deltas[::2], deltas[1::2], strict=True):
        merged.merge(Delta.from_bytes(one.join(other).to_bytes()))

    assert merged == stores[0].find(*MAP).replica


@variants.quick("0")
@pytest.mark.parametrize("seed", range(8))
def test_counts_stay_exact_through_partitions_restarts_and_collections(seed, monkeypatch):
    random = Random(seed)
    model = Model(monkeypatch, random)
    lab = Lab(collect_ms=20.0, grace_ms=random.choice((0.0, 60.0)), garbage_dots=1, ended_actors=1)

    for _ in range(4):
        for _ in range(80):
            node, fault = random.choice(lab.nodes), random.random()
            if fault < 0.02:
                lab.isolate(node)
            elif fault < 0.04:
                lab.restart(node)
            elif fault < 0.15:
                lab.network.heal()
            call, client = model.next_call(lab.objects(node).store), ObjectClient(lab, node)
            client.advance_script(client.update(MAP, call.method, *call.args, path=call.path, **call.kwargs))
            lab.wait_until(lambda client=client: client.results, "answer")
            lab.run(random.choice((0, 5, 40)))
        lab.heal()
        lab.wait_converged()

        assert [counts_of(lab.objects(node).store) for node in lab.nodes] == [model.counts()] * 3
