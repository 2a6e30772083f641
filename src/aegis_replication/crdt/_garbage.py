"""Finds the garbage below a stable cut in short steps, and expresses its removal as ordinary deltas.

Unlike `Replica.collect`, these deltas commute with all updates, so replicas may merge them at different times.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Container, Iterable
from typing import Any, Final

from aegis_replication.crdt import kernel
from aegis_replication.crdt._incremental import Steps, batches
from aegis_replication.crdt._run_index import RunIndex
from aegis_replication.crdt.counters import ResettableCounter, Tally, remaining
from aegis_replication.crdt.delta import Delta
from aegis_replication.crdt.fugue import ROOT, Erase, Run
from aegis_replication.crdt.kernel import CausalContext, Kind, Shape, Store, kind_named
from aegis_replication.crdt.maps import LWWMap
from aegis_replication.crdt.registers import MaxRegister
from aegis_replication.crdt.sequence import Sequence
from aegis_replication.crdt.sets import Bag, RWSet
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock.codec import COUNT_MAX

_DOTS_PER_DELTA: Final = 512


class Garbage:
    """The garbage of one state. Merging `deltas` in order removes it, and none of them changes the value."""

    def __init__(
        self, kind: type[Kind], cut: CausalContext, unfolded: Container[str] = (), closed: Container[str] = ()
    ) -> None:
        self._closed_actors = closed  # actors that can't add to their tallies in the cut, here or elsewhere
        self._actors_not_to_fold = unfolded  # actors whose totals must not be added up
        self._kind, self._stable_cut = kind, cut
        self._removed_dots: list[Dot] = []  # for the next delta
        self.deltas: list[Delta] = []
        self.dot_count = 0
        self.has_orphans = False  # whether a sequence has an insert whose parent was removed

    def find(self, store: Store) -> Steps[None]:
        """Search a store, which is left unchanged."""
        yield from self._search(self._kind, store, ())
        self._flush_delta()

    def _search(self, kind: type[Kind], store: Store, path: tuple[Any, ...]) -> Steps[None]:
        """Search the store that the keys in `path` lead to."""
        if kind.SHAPE is Shape.FIELDS:
            for field, child in store.items():
                yield from self._search(kind_named(field[0]), child, (*path, field))
                yield 1
        elif issubclass(kind, Sequence):
            yield from self._search_sequence(store)
        elif kind is ResettableCounter:
            # A counter at zero is still a key of its map.
            yield from self._fold_stable_totals(store, path, keeps_zero=True)
        elif kind is Bag:
            for element, leaf in store.items():
                yield from self._fold_stable_totals(leaf, (*path, element), keeps_zero=False)
        elif issubclass(kind, LWWMap | RWSet | MaxRegister):
            for batch in batches(store.items()):
                if kind.collect_store(kept := dict(batch), self._stable_cut):
                    gone = {*kernel.entries(kind, dict(batch))}.difference(kernel.entries(kind, kept))
                    self._drop_entries([dot for dot, _ in gone])
                yield 1

    def _fold_stable_totals(self, leaf: Store, path: tuple[Any, ...], *, keeps_zero: bool) -> Steps[None]:
        """Add up the stable totals of a leaf under their highest plain dot, which a concurrent reset removes too."""
        folded: Store = {}
        for batch in batches(leaf.items(), _DOTS_PER_DELTA):
            yield 1 + len(batch) // 64
            stable = {dot: entry for dot, entry in batch if self._is_final(dot, entry)}
            self._drop_entries([dot for dot, entry in stable.items() if remaining(entry) == (0, 0)])
            totals = folded | {dot: pair for dot, entry in stable.items() if (pair := remaining(entry)) != (0, 0)}
            kept = max((dot for dot in totals if type(leaf[dot]) is not Tally), default=None)
            plus, minus = (sum(pair[side] for pair in totals.values()) for side in (0, 1))
            if plus == minus and not keeps_zero:
                self._drop_entries([*totals])
                folded = {}
            elif len(totals) < 2:
                folded = totals
            elif kept and max(plus, minus) <= COUNT_MAX:
                folded = {kept: (plus, minus)}
                self.deltas.append(Delta(self._kind, kernel.nested(path, folded), CausalContext.of(totals)))
                self.dot_count += len(totals) - 1

    def _is_final(self, dot: Dot, entry: Any) -> bool:
        """Return whether all updates in a counter's entry are stable, and the entry may be added up."""
        if dot[0] in self._actors_not_to_fold:
            return False
        if type(entry) is Tally:
            return dot[0] in self._closed_actors and (dot[0], entry.last) in self._stable_cut
        return dot in self._stable_cut

    def _search_sequence(self, store: Store) -> Steps[None]:
        """Drop the deleted inserts that position no other insert, and then the deletes that have no target left."""
        stable: Store = {}
        for batch in batches(store.items()):
            stable.update((dot, entry) for dot, entry in batch if type(entry) is Run or dot in self._stable_cut)
            yield 1
        index = RunIndex(stable)
        yield from (1 for _ in batches(index.build(self._stable_cut), 16))
        parents: dict[Dot, Dot] = {}
        dead: dict[Dot, None] = {}
        for batch in batches(stable.items(), 16):
            for dot, run in batch:
                if type(run) is Run:
                    parents[dot] = index.run_of(run.parent) or ROOT
                    if dot in self._stable_cut and index.is_erased(dot):
                        dead[dot] = None
                    if dot in self._stable_cut and parents[dot] == ROOT != run.parent:
                        # A replica that has forgotten the parent's dot hides the insert until it is told again.
                        self.has_orphans = True
                        self._drop_entries([run.parent])
            yield 1
        yield from self._drop_runs(stable, parents, dead)
        yield from self._drop_erases(stable, parents)

    def _drop_runs(self, store: Store, parents: dict[Dot, Dot], dead: dict[Dot, None]) -> Steps[None]:
        """Drop dead leaves of the tree and a dead chain at its root, and remove them from `parents`."""
        children: defaultdict[Dot, set[Dot]] = defaultdict(set)
        for batch in batches(parents.items()):
            for dot, parent in batch:
                children[parent].add(dot)
            yield 1
        for dot in dead:
            while dot in dead and dot in parents and not children.get(dot):
                self._drop_entries([dot], len(store[dot].content))
                children[parents[dot]].remove(dot)
                dot = parents.pop(dot)
                yield 1
        # An orphan is attached to the root, so an only child takes its parent's place. This keeps a queue small.
        top = children[ROOT]
        while len(top) == 1 and (dot := top.pop()) in dead and len(top := children[dot]) == 1:
            self._drop_entries([dot], len(store[dot].content))
            del parents[dot]
            yield 1

    def _drop_erases(self, store: Store, runs: Iterable[Dot]) -> Steps[None]:
        """Drop the deletes that target none of `runs`."""
        firsts: defaultdict[str, list[int]] = defaultdict(list)
        for dots in batches(runs):
            for actor, number in dots:
                firsts[actor].append(number)
            yield 1
        for numbers in firsts.values():
            numbers.sort()

        def is_stored(actor: str, first: int, last: int) -> bool:
            at = bisect_right(firsts[actor], last) - 1
            return at >= 0 and firsts[actor][at] + len(store[actor, firsts[actor][at]].content) > first

        for batch in batches(store.items()):
            erases = [(dot, entry.targets) for dot, entry in batch if type(entry) is Erase]
            self._drop_entries([dot for dot, targets in erases if not any(is_stored(*each) for each in targets)])
            yield 1

    def _drop_entries(self, dots: list[Dot], extent: int = 1) -> None:
        """Remove the entries with these dots, all in the same delta."""
        self._removed_dots += dots
        self.dot_count += extent * len(dots)
        if len(self._removed_dots) >= _DOTS_PER_DELTA:
            self._flush_delta()

    def _flush_delta(self) -> None:
        """Make a delta of the removals so far."""
        if self._removed_dots:
            self.deltas.append(Delta(self._kind, {}, CausalContext.of(self._removed_dots)))
            self._removed_dots = []


def actors_in_use(kind: type[Kind], store: Store) -> Steps[set[str]]:
    """Return the actors that have an entry in the store, or whose dot is the parent of an insert."""
    actors: set[str] = set()
    if kind.SHAPE is Shape.FIELDS:
        for field, child in store.items():
            actors |= yield from actors_in_use(kind_named(field[0]), child)
        return actors
    for batch in batches(kernel.entries(kind, store)):
        actors.update(dot[0] for dot, _ in batch)
        if issubclass(kind, Sequence):
            actors.update(store[dot].parent[0] for dot, _ in batch if type(store[dot]) is Run)
        yield 1
    return actors
