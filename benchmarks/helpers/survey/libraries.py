"""The libraries that need no cluster, beside other packages."""

from functools import partial
from random import Random
from typing import Any

import pycrdt
import uhashring

from aegis_replication import crdt
from aegis_replication.hash import HashRing
from aegis_replication.vector_clock import VectorClock
from helpers.survey import inputs
from helpers.survey.rows import Pair, Subject, require_equal

EDITS = {"beside": "pycrdt", "sizes": (500, 10_000), "unit": "edits"}
ENTRIES = {"beside": "pycrdt", "sizes": (200, 4000), "unit": "entries"}
NODES = {"beside": "uhashring", "sizes": (5, 200), "unit": "nodes"}

subject = Subject("libraries")


def _edits(random: Random, count: int) -> list[tuple[int, str]]:
    """Return insertions of letters at scattered positions."""
    return [(random.randrange(length + 1), random.choice("word ")) for length in range(count)]


def _edited(text: Any, edits: list[tuple[int, str]]) -> Any:
    """Return a text of either package after some edits."""
    for position, letter in edits:
        text.insert(position, letter)
    return text


def _their(kind: type, update: bytes | None = None) -> Any:
    """Return an object in a new document of pycrdt, which is empty or has this state."""
    document = pycrdt.Doc()
    if update:
        document.apply_update(update)
    return document.get("root", type=kind)


def _texts(random: Random, size: int) -> tuple[crdt.Text, pycrdt.Text]:
    """Return the same text in both packages."""
    edits = _edits(random, size)
    return _edited(crdt.Text("a"), edits), _edited(_their(pycrdt.Text), edits)


@subject.row("`Text`: insert at scattered positions", **EDITS | {"sizes": (200, 4000)})
def text_insert(_: None, size: int, random: Random) -> Pair:
    edits = _edits(random, size)
    yield lambda: _edited(crdt.Text("a"), edits).value(), lambda: str(_edited(_their(pycrdt.Text), edits))


@subject.row("`Text`: edit, then read all", **EDITS)
def text_read(_: None, size: int, random: Random) -> Pair:
    (ours, theirs), edit = _texts(random, size), [(random.randrange(size), "x")]
    yield lambda: _edited(ours, edit).value(), lambda: str(_edited(theirs, edit))


@subject.row("`Text`: save", **EDITS)
def text_save(_: None, size: int, random: Random) -> Pair:
    ours, theirs = _texts(random, size)
    yield lambda: bool(ours.to_bytes()), lambda: bool(theirs.doc.get_update())
    require_equal(crdt.Text.from_bytes(ours.to_bytes()).value(), str(theirs))


@subject.row("`Text`: load and read", **EDITS)
def text_load(_: None, size: int, random: Random) -> Pair:
    ours, theirs = _texts(random, size)
    saved, update = ours.to_bytes(), theirs.doc.get_update()
    yield lambda: crdt.Text.from_bytes(saved).value(), lambda: str(_their(pycrdt.Text, update))


@subject.row("`Text`: the delta of one edit", **EDITS)
def text_delta(_: None, size: int, random: Random) -> Pair:
    (ours, theirs), other = _texts(random, size), crdt.Text("b")
    other.merge(ours)
    seen, state = other.context(), theirs.doc.get_state()
    for text in ours, theirs:
        text.insert(0, "x")
    yield lambda: ours.delta(seen) is None, lambda: theirs.doc.get_update(state) is None
    other.merge(ours.delta(seen))
    require_equal(other.value(), str(theirs))


@subject.row("`LWWMap`: set, then read all", **ENTRIES)
def map_(_: None, size: int, random: Random) -> Pair:
    pairs = inputs.values_by_key(random, size)

    def fill_ours() -> dict[str, str]:
        replica = crdt.LWWMap("a")
        for key, value in pairs.items():
            replica.set(key, value)
        return dict(replica.value())

    def fill_theirs() -> dict[str, str]:
        replica = _their(pycrdt.Map)
        for key, value in pairs.items():
            replica[key] = value
        return replica.to_py()

    yield fill_ours, fill_theirs


@subject.row("`List`: append, merge, then read all", **ENTRIES | {"sizes": (100, 2000)})
def list_(_: None, size: int, random: Random) -> Pair:
    words = [inputs.word(random) for _ in range(size)]

    def merge_ours() -> list[str]:
        here, there = crdt.List("a"), crdt.List("b")
        for word in words:
            here.append(word)
        there.merge(here)
        return [*there.value()]

    def merge_theirs() -> list[str]:
        here = _their(pycrdt.Array)
        for word in words:
            here.append(word)
        return _their(pycrdt.Array, here.doc.get_update()).to_py()

    yield merge_ours, merge_theirs


@subject.row("`HashRing`: build, then look up", **NODES)
def ring_build(_: None, size: int, random: Random) -> Pair:
    nodes = [inputs.word(random) for _ in range(size)]
    yield lambda: HashRing(nodes=nodes).get_node("k") in nodes, lambda: uhashring.HashRing(nodes).get_node("k") in nodes


@subject.row("`HashRing`: find three replicas of 100 keys", **NODES)
def ring_replicas(_: None, size: int, random: Random) -> Pair:
    nodes, keys = ([inputs.word(random) for _ in range(count)] for count in (max(size, 3), 100))
    ours, theirs = HashRing(nodes=nodes), uhashring.HashRing(nodes)
    yield (
        lambda: [len({*ours.get_nodes(key, 3)}) for key in keys],
        lambda: [len({node["nodename"] for node in theirs.range(key, 3)}) for key in keys],
    )


@subject.row("`HashRing`: add a node, look up, remove it", **NODES)
def ring_change(_: None, size: int, random: Random) -> Pair:
    nodes = [inputs.word(random) for _ in range(size)]

    def change(ring: Any) -> bool:
        ring.add_node("new")
        ring.get_node("k")
        ring.remove_node("new")
        return ring.get_node("k") in nodes

    yield partial(change, HashRing(nodes=nodes)), partial(change, uhashring.HashRing(nodes))


@subject.row("`VectorClock`: merge and compare", beside="dicts", sizes=(5, 1000), unit="nodes")
def clock(_: None, size: int, random: Random) -> Pair:
    first, second = ({f"n{number}": random.randint(1, 99) for number in range(size)} for _ in range(2))
    left, right = VectorClock(first), VectorClock(second)

    def with_clocks() -> bool:
        (merged := left.copy()).merge(right)
        return left.happened_before(merged)

    def with_dicts() -> bool:
        merged = {node: max(count, second.get(node, 0)) for node, count in first.items()}
        return first != merged and all(count <= merged[node] for node, count in first.items())

    yield with_clocks, with_dicts
