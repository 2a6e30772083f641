"""Checks a history of transactions on append-only lists for strict serializability.

The final lists give the order of all appends, so the dependencies between transactions are known without a search.
"""

from collections.abc import Iterator, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Literal, NamedTuple, TypeAlias

import msgspec

Lists: TypeAlias = Mapping[int, Sequence[int]]
"""The elements of each list. An element is the id of the transaction that appended it."""


class ListRead(NamedTuple):
    """A read of the list `name`: its length and as many of its last elements as were seen."""

    name: int
    length: int
    tail: tuple[int, ...] = ()


class TransactionAttempt(msgspec.Struct):
    """A transaction or snapshot. `id` and `ended` are readings of one counter at its start and its end."""

    id: int
    ended: int = 0
    outcome: Literal["committed", "aborted", "unknown"] = "aborted"
    reads: list[ListRead] = []
    appends: list[int] = []  # the names of lists


def find_anomalies(history: Sequence[TransactionAttempt], final: Lists) -> list[str]:
    """Return what no serial order in real time explains. An unknown outcome counts as committed if it is visible."""
    stored = [(name, element) for name, elements in final.items() for element in elements]
    visible = {element for _, element in stored}
    committed = [
        each for each in history if each.outcome == "committed" or (each.outcome == "unknown" and each.id in visible)
    ]
    due = {(name, each.id) for each in committed for name in each.appends}
    found = [f"lost append: list {name} lacks {element}" for name, element in sorted(due - set(stored))]
    found += [f"aborted append: list {name} holds {element}" for name, element in sorted(set(stored) - due)]
    if len(set(stored)) < len(stored):
        found.append("duplicate append: a list holds an element twice")
    for each in committed:
        for name, length, tail in each.reads:
            elements = final.get(name, ())
            if length > len(elements) or tuple(elements[length - len(tail) : length]) != tail:
                found.append(f"wrong read: {each.id} saw {length} elements of list {name}, ending in {tail[-5:]}")
    return found or _find_cycle(committed, final)


def _find_cycle(committed: Sequence[TransactionAttempt], final: Lists) -> list[str]:
    """Return the description of a cycle of dependencies, if there is one."""
    graph = TopologicalSorter[int]()
    for earlier, later in _dependencies(committed, final):
        if earlier != later:
            graph.add(later, earlier)
    try:
        graph.prepare()
    except CycleError as error:
        return [f"cycle: each of {[node for node in error.args[1][1:] if node > 0][:20]} must precede the next"]
    return []


def _dependencies(committed: Sequence[TransactionAttempt], final: Lists) -> Iterator[tuple[int, int]]:
    """Yield pairs (earlier, later). Negative nodes are points in time, which keep the number of pairs linear."""
    for elements in final.values():
        yield from pairwise(elements)
    yield from pairwise(-time for time in sorted({time for each in committed for time in (each.id, each.ended)}))
    for each in committed:
        yield -each.id, each.id
        if each.outcome == "committed":  # an unknown one may commit after its call has ended
            yield each.id, -each.ended
        for name, length, _ in each.reads:
            elements = final.get(name, ())
            if length:
                yield elements[length - 1], each.id
            if length < len(elements):
                yield each.id, elements[length]
