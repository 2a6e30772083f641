"""The Fugue tree (Weidner and Kleppmann 2023), which orders concurrent inserts identically on all replicas.

Each element is a left or right child of its parent. The sequence is the in-order traversal, with siblings ordered by
dot, so concurrent inserts at one position don't interleave. An insert is a *run*: its first element is a child of the
parent, and each further element is the right child of the previous one.

Unlike in the paper, a new element is never attached to a tombstone. It becomes a right child of its visible left
neighbour or a left child of its visible right neighbour. Stable tombstones thus gain no children and can be collected.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication.crdt.kernel import CausalContext, Store
from aegis_replication.vector_clock import Dot
from aegis_replication.vector_clock import runs as run_sets
from aegis_replication.vector_clock.runs import Runs

ROOT: Final[Dot] = ("", 0)
LEFT: Final = 0
RIGHT: Final = 1

Content: TypeAlias = Any
"""The content of a run: a str or a tuple of frozen values."""


class Run(NamedTuple):
    """An insert, kept under the dot of its first element."""

    parent: Dot
    side: int
    content: Content
    # The original dot, if its actor was retired. Preserves the order of siblings.
    first: Dot | None = None


class Erase(NamedTuple):
    """A delete, stored under its own dot. `targets` are the deleted elements as runs (actor, first, last)."""

    targets: tuple[tuple[str, int, int], ...]


class Tree:
    """A traversable index of a store. It is rebuilt after a merge and updated in place by local inserts."""

    __slots__ = ("_store", "_run_starts", "_erased_runs", "_children", "_branch_offsets", "_right_ancestor_cache")

    def __init__(self, store: Store) -> None:
        self._store = store
        # Actor -> the first numbers of its runs, sorted.
        self._run_starts: dict[str, list[int]] = {}
        self._erased_runs: dict[str, Runs] = {}
        # (element, side) -> its child runs, sorted. Excludes the next element of the same run.
        self._children: dict[tuple[Dot, int], list[Dot]] = {}
        # Run -> the sorted offsets of its elements that had children when the tree was built.
        self._branch_offsets: dict[Dot, list[int]] = {}
        # Element -> a known ancestor whose right subtree contains it. Avoids a long climb when typing backwards.
        self._right_ancestor_cache: dict[Dot, Dot] = {}

    def build(self, context: CausalContext) -> Iterator[None]:
        """Fill the tree from its store, one entry in each step. Exhaust the steps before any other call."""
        erased: dict[str, Runs] = {}
        for (actor, number), entry in self._store.items():
            if type(entry) is Run:
                self._run_starts.setdefault(actor, []).append(number)
            else:
                for target, first, last in entry.targets:
                    erased.setdefault(target, []).append((first, last))
            yield
        for firsts in self._run_starts.values():
            firsts.sort()
        self._erased_runs = {actor: run_sets.normalised(found) for actor, found in erased.items()}
        for dot, entry in self._store.items():
            if type(entry) is Run and (place := self._parent_and_side(entry, context)) is not None:
                self._children.setdefault(place, []).append(dot)
            yield
        for (parent, _), siblings in self._children.items():
            if len(siblings) > 1:
                siblings.sort(key=self._original_dot)
            if (run := self.run_of(parent)) is not None:
                insort(self._branch_offsets.setdefault(run, []), parent[1] - run[1])
            yield

    def run_of(self, dot: Dot) -> Dot | None:
        """Return the first dot of the run that contains the element, or None."""
        firsts = self._run_starts.get(dot[0])
        if not firsts or (at := bisect_right(firsts, dot[1])) == 0:
            return None
        first = (dot[0], firsts[at - 1])
        return first if dot[1] < first[1] + len(self._store[first].content) else None

    def place_between(self, left: Dot, right: Dot | None) -> tuple[Dot, int]:
        """Return the parent and side for a new element between two visible neighbours."""
        if right is not None and (self._right_ancestor_cache.get(right) == left or self._is_right_of(right, left)):
            return right, LEFT
        return left, RIGHT

    def insert(self, dot: Dot, run: Run, left: Dot) -> None:
        """Add a local run that follows the visible element `left`."""
        self._run_starts.setdefault(dot[0], []).append(dot[1])  # local dot numbers are increasing
        siblings = self._children.setdefault((run.parent, run.side), [])
        siblings.insert(bisect_left(siblings, dot, key=self._original_dot), dot)
        self._right_ancestor_cache[dot] = left  # whatever its parent, the run is in the right subtree of `left`

    def has_children(self, first: Dot) -> bool:
        """Return whether another run is attached to any element of this run."""
        actor, number = first
        return any(
            ((actor, number + offset), side) in self._children
            for offset in range(len(self._store[first].content))
            for side in (LEFT, RIGHT)
        )

    def visible(self, first: Dot, start: int, after: int) -> Iterator[tuple[int, int]]:
        """Yield the offset ranges within [start, after) of a run that are not deleted."""
        actor, number = first
        erased = self._erased_runs.get(actor, [])
        at = max(0, bisect_right(erased, (number + start, 2**64)) - 1)
        near = erased[at : bisect_left(erased, (number + after, 0))]
        for low, high in run_sets.difference([(number + start, number + after - 1)], near):
            yield low - number, high - number + 1

    def walk(self) -> Iterator[tuple[Dot, int, int]]:
        """Yield all elements in order as (run, start, after), including tombstones. Call once, after `build`."""
        branch_offsets, self._branch_offsets = self._branch_offsets, {}
        # Pending ranges (run, start, after). An `after` of -1 means the rest of the run's subtree.
        stack: list[tuple[Dot, int, int]] = [(dot, 0, -1) for dot in reversed(self._children.get((ROOT, RIGHT), []))]
        while stack:
            first, start, after = stack.pop()
            if after >= 0:
                yield first, start, after
                continue
            length = len(self._store[first].content)
            offsets = branch_offsets.get(first, [])
            at = bisect_left(offsets, start)
            stop = offsets[at] if at < len(offsets) else length
            if stop > start:
                yield first, start, stop
            if stop < length:
                stack += reversed(self._expand_element(first, stop, length))

    def _expand_element(self, first: Dot, offset: int, length: int) -> list[tuple[Dot, int, int]]:
        """Return an element's left children, the element, and its right children, including the rest of its run."""
        actor, number = first
        element = (actor, number + offset)
        result = [(dot, 0, -1) for dot in self._children.get((element, LEFT), [])]
        result.append((first, offset, offset + 1))
        made_by, made_as = self._original_dot(first)
        follower = (made_by, made_as + offset + 1)
        is_followed = offset + 1 < length
        for dot in self._children.get((element, RIGHT), []):
            if is_followed and self._original_dot(dot) > follower:
                result.append((first, offset + 1, -1))
                is_followed = False
            result.append((dot, 0, -1))
        if is_followed:
            result.append((first, offset + 1, -1))
        return result

    def _original_dot(self, first: Dot) -> Dot:
        """Return the original dot of a run, which orders it among its siblings."""
        return self._store[first].first or first

    def _parent_and_side(self, run: Run, context: CausalContext) -> tuple[Dot, int] | None:
        """Return the run's parent and side. If the parent hasn't arrived, return None, which hides the run."""
        if run.parent == ROOT or self.run_of(run.parent) is not None:
            return run.parent, run.side
        return (ROOT, RIGHT) if run.parent in context else None  # a reset removed the parent: attach to the root

    def _is_right_of(self, right: Dot, left: Dot) -> bool:
        """Return whether `right` is in the right subtree of `left`, climbing one run at a time."""
        if (left, RIGHT) not in self._children and not self._has_successor_in_run(left):
            return False
        node = right
        while node != ROOT:
            first = self.run_of(node)
            if first is None:
                return False
            if left[0] == first[0] and first[1] <= left[1] < node[1] and left != ROOT:
                return True
            run = self._store[first]
            parent = run.parent
            if parent != ROOT and self.run_of(parent) is None:
                return left == ROOT
            if parent == left:
                return bool(run.side == RIGHT)
            node = parent
        return left == ROOT

    def _has_successor_in_run(self, element: Dot) -> bool:
        """Return whether the element has a successor in its run."""
        first = self.run_of(element)
        return first is not None and element[1] + 1 < first[1] + len(self._store[first].content)
