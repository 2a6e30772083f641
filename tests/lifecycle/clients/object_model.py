"""What the nodes' CRDT objects must hold. The model sees each change on the node that makes it.

An object has slots, such as a map's keys or a set's elements. An update adds an amount to one slot, and a
removal undoes those updates that its node has seen. So a node's version vector determines its objects.
"""

from collections import Counter, defaultdict
from typing import Any, NamedTuple

from msgspec.msgpack import decode

from aegis_replication._core.objects import methods, reads
from aegis_replication._core.objects.store import ObjectStore
from aegis_replication._core.objects.values import unpack
from aegis_replication._core.objects.version_vectors import Versions, covers
from tests.lifecycle.clients.object_copies import union


class Update(NamedTuple):
    actor: str
    number: int
    slot: Any
    amount: int


class Removal(NamedTuple):
    actor: str
    number: int
    undone: set[Update]
    repeated: set[Update]  # that were undone already. If that earlier removal is lost, they may or may not return
    follows: Versions  # what its node had seen


def _has(seen: Versions, change: Update | Removal) -> bool:
    return change.number <= seen.get(change.actor, 0)


def slots_of(store: ObjectStore, name: str, kind: str) -> dict[Any, int]:
    """Return the slots of a node's object that aren't 0, by the value that a client would read."""
    steps = reads.answer(store.find(name, kind), methods.Call((), "value", (), {}))
    try:
        while True:
            next(steps)
    except StopIteration as end:
        value = unpack(decode(end.value))
    slots = {None: value} if isinstance(value, int) else value if isinstance(value, dict) else Counter(value)
    return {slot: amount for slot, amount in slots.items() if amount}


class Model:
    """All updates and removals so far. Creating it patches `ObjectStore` for good."""

    def __init__(self) -> None:
        self.applied: Counter[object] = Counter()  # by the update's id, which is its last argument
        self._updates: defaultdict[str, list[Update]] = defaultdict(list)
        self._removals: defaultdict[str, list[Removal]] = defaultdict(list)
        self._follows: dict[Update, Versions] = {}  # what its node had seen
        update = ObjectStore.update

        def update_and_note(store: ObjectStore, name: str, kind: str, call: methods.Call, wall_ms: int) -> Any:
            before = slots_of(store, name, kind) if call.method == "delete" else {}
            if change := (yield from update(store, name, kind, call, wall_ms)):
                self._note(store, name, kind, call, before)
            return change

        ObjectStore.update = update_and_note

    def _note(self, store: ObjectStore, name: str, kind: str, call: methods.Call, before: dict[Any, int]) -> None:
        """Note the change that `call` has just made. `before` has the earlier elements of a list."""
        change = store.actor, store.seen[store.actor]
        if call.method in ("increment", "add", "append"):
            id = call.args[-1]
            place = call.path[0][0] if call.path else call.args[0] if kind == "Bag" else None
            made = Update(*change, id, 1) if kind in ("ORSet", "List") else Update(*change, place, id)
            self._updates[name].append(made)
            self.applied[id] += 1
            self._follows[made] = dict(store.seen)
            return
        observed = {each for each in self._updates[name] if _has(store.seen, each)}
        if call.method == "delete":  # of a list's elements, by their positions
            observed = {each for each in observed if each.slot in before.keys() - slots_of(store, name, kind).keys()}
        elif call.args:
            observed = {each for each in observed if each.slot == call.args[0]}
        earlier = {each for removal in self._removals[name] if _has(store.seen, removal) for each in removal.undone}
        self._removals[name].append(Removal(*change, observed - earlier, observed & earlier, dict(store.seen)))

    def mismatch(self, store: ObjectStore, name: str, kind: str) -> str:
        """Return how a node's object differs from the changes that the node has seen; "" if it doesn't."""
        removals = [each for each in self._removals[name] if _has(store.seen, each)]
        undone = set().union(*(each.undone for each in removals))
        repeated = set().union(*(each.repeated for each in removals))
        arrived = [each for each in self._updates[name] if _has(store.seen, each)]
        # Any change of a counter's object carries the resets that its node has seen, and so can overtake them.
        follows = [*(self._follows[each] for each in arrived), *(each.follows for each in removals)]
        carried = union(follows if kind in ("ResettableCounter", "Bag", "ORMap") else ())
        optional = repeated.union(*(each.undone for each in self._removals[name] if _has(carried, each)))
        least, most = Counter[Any](), Counter[Any]()
        for each in {*arrived} - undone:
            most[each.slot] += each.amount
            may_hide = kind == "List" and not covers(store.seen, self._follows[each])  # until its predecessor arrives
            if not (each in optional or may_hide):
                least[each.slot] += each.amount
        found = slots_of(store, name, kind)
        for slot in {*found, *most}:
            if not least[slot] <= found.get(slot, 0) <= most[slot]:
                return f"{name} has {found.get(slot, 0)} at {slot!r}, and not {most[slot]}"
        return ""
