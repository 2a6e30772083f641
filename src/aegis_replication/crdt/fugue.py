"""The Fugue tree (Weidner and Kleppmann 2023), which orders concurrent inserts identically on all replicas.

Each element is a left or right child of its parent. The sequence is the in-order traversal, with siblings ordered by
dot, so concurrent inserts at one position don't interleave. An insert is a *run*: its first element is a child of the
parent, and each further element is the right child of the previous one.

Unlike in the paper, a new element is never attached to a tombstone. It becomes a right child of its visible left
neighbour or a left child of its visible right neighbour. Stable tombstones thus gain no children and can be collected.

An element's *depth* is the number of right children on its path from the root. Its subtree ends before the next element
of the sequence that is no deeper, so placing an insert needs no walk along a typed passage.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication.crdt._rope import NOWHERE, Rope, Span
from aegis_replication.crdt.kernel import CausalContext, Store
from aegis_replication.vector_clock import Dot

ROOT: Final[Dot] = ("", 0)
LEFT: Final = 0
RIGHT: Final = 1

Content: TypeAlias = Any
"""The content of a run: a str or a tuple of frozen values."""

Rewind: TypeAlias = list[tuple[str, int, int, int]]
"""The changes that show an earlier version: ranges of elements (actor, first, last), with a change of erasures."""

_REWOUND_DOTS_MAX: Final = 2048  # a rewind is applied in one step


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
    """The order of a store's elements, including tombstones. It follows additions to the store, but no removals.

    A run is hidden until its parent is placed. If a reset or a collection removed the parent, the run is a child of the
    root.
    """

    __slots__ = ("_store", "_context", "_starts", "_spans", "_children", "_waiting", "_removed", "_due", "added",
                 "is_outdated", "rope")  # fmt: skip

    def __init__(self, store: Store, context: CausalContext) -> None:
        self._store, self._context = store, context
        self.rope = Rope(ROOT)
        # The dots of the entries that the next `update` adds.
        self.added: list[Dot] = [*store]
        # Whether `update` met a run whose elements were already placed or taken for removed.
        self.is_outdated = False
        # The disjoint spans of all elements that an entry mentions, and their sorted first numbers by actor.
        # Invariant: a parent is alone in its span.
        self._spans: dict[Dot, Span] = {ROOT: self.rope.start}
        self._starts: dict[str, list[int]] = {}
        # For each side: element -> its placed children, sorted. Absent if its only child is the next one of its run.
        self._children: tuple[dict[Dot, list[Dot]], ...] = ({}, {})
        # Element that isn't placed -> its child runs.
        self._waiting: dict[Dot, list[Dot]] = {}
        # The parents whose children were attached to the root.
        self._removed: set[Dot] = set()
        # The runs that the next `update` tries to place.
        self._due: list[Dot] = []

    @property
    def is_current(self) -> bool:
        """Whether `update` has nothing to do."""
        return not (self.added or self._due)

    @property
    def is_waiting(self) -> bool:
        """Whether a run is hidden for lack of its parent."""
        return bool(self._waiting)

    def note_seen(self, seen: CausalContext) -> None:
        """Let `update` retry the runs whose parents are among the merged dots `seen`, which may have been removed."""
        if waiting := self._waiting:
            for parent in seen.dots() if len(seen) < len(waiting) else [dot for dot in waiting if dot in seen]:
                self._due += waiting.pop(parent, ())

    def update(self) -> Iterator[None]:
        """Add the entries in `added`, one span in each step. Exhaust the steps before any other call."""
        store, due, added, self.added = self._store, self._due, self.added, []
        runs: list[Dot] = []
        targets: list[tuple[str, int, int]] = []
        for dot in added:
            if type(entry := store[dot]) is Run:
                spans, overlaps = [], False
                for span in self._cut(dot, len(entry.content)):
                    spans.append(span)
                    overlaps |= span.run is not None
                    self.is_outdated |= overlaps or span.dot in self._removed
                    yield
                if not overlaps:  # in a new tree, only the runs of a corrupt state overlap
                    runs.append(dot)
                    for span in spans:
                        span.run, span.offset = entry, span.dot[1] - dot[1]
            else:
                targets += entry.targets
                yield
        for actor, first, last in targets:
            for span in self._cut((actor, first), last - first + 1):
                span.erasures += 1
                self.rope.refresh(span)
                yield
        due += reversed(runs)  # parents usually come first
        while due:
            yield from self._place(due.pop())

    def place_at(self, index: int) -> tuple[Dot, int]:
        """Return the parent and side for a new element at a visible index."""
        left, offset = self.rope.find(index - 1) if index else (self.rope.start, 0)
        actor, number = left.dot
        if offset + 1 < left.length:
            return (actor, number + offset + 1), LEFT
        right = self.rope.following(left, left.depth + offset, or_visible=True)
        if right.depth > left.depth + offset:  # the right neighbour is in the subtree of the left one
            return right.dot, LEFT
        return (actor, number + offset) if offset else left.dot, RIGHT

    def visible(self, index: int, length: int) -> Iterator[tuple[Span, int, int]]:
        """Yield `length` visible elements from `index` on, as ranges (span, start, after)."""
        span, start = self.rope.find(index)
        while start + length > span.length:
            yield span, start, span.length
            length -= span.length - start
            span, start = self.rope.following(span, 0, or_visible=True), 0
        yield span, start, start + length

    def rewind_to(self, read: CausalContext) -> Rewind | None:
        """Return the changes that show the version `read`, or None if they are many or that version's tree differs."""
        unseen = self._context.minus(read)
        if (dot_count := len(unseen)) > _REWOUND_DOTS_MAX:
            return None
        rewind: Rewind = []
        for dot in unseen.dots():
            if dot in self._removed or any(child in read for side in self._children for child in side.get(dot, ())):
                return None
            if type(entry := self._store.get(dot)) is Run:
                rewind.append((*dot, dot[1] + len(entry.content) - 1, 1))
            elif entry is not None:
                rewind += [(actor, first, last, -1) for actor, first, last in entry.targets]
                dot_count += sum(last - first for _, first, last in entry.targets) + len(entry.targets)
        divides_run = any(
            self._continues_run(actor, first) or self._continues_run(actor, last + 1)
            for actor in unseen.actors
            for first, last in unseen.runs(actor)
        )
        return None if divides_run or dot_count > _REWOUND_DOTS_MAX else rewind

    def shift(self, rewind: Rewind, sign: int) -> None:
        """Apply a rewind if `sign` is 1, or undo it if `sign` is -1."""
        for actor, first, last, change in rewind:
            for span in self._cut((actor, first), last - first + 1):
                span.erasures += sign * change
                self.rope.refresh(span)

    def _place(self, first: Dot) -> Iterator[None]:
        """Insert a run into the rope, or let it wait for its parent."""
        run = self._store[first]
        (parent,), side = self._cut(run.parent, 1), run.side
        if parent.block == NOWHERE:
            if parent.run is not None or run.parent not in self._context:
                self._waiting.setdefault(run.parent, []).append(first)
                yield
                return
            self._removed.add(run.parent)
            parent, side = self.rope.start, RIGHT
        neighbour, is_after = self._add_child(parent, side, first)
        for span in self._cut(first, len(run.content)):
            span.depth = parent.depth + side + span.offset
            self.rope.insert(span, neighbour, is_after=is_after)
            neighbour, is_after = span, True
            if span.dot in self._waiting:
                self._due += self._waiting.pop(span.dot)
            yield

    def _add_child(self, parent: Span, side: int, first: Dot) -> tuple[Span, bool]:
        """Add a run to its siblings. Return its neighbour in the rope, and whether the run comes after that."""
        has_successor = side == RIGHT and parent.run is not None and parent.offset + 1 < len(parent.run.content)
        siblings = self._children[side].get(parent.dot)
        if siblings is None:
            if not has_successor:
                self._children[side][parent.dot] = [first]
                return parent, side == RIGHT
            siblings = self._children[side][parent.dot] = [(parent.dot[0], parent.dot[1] + 1)]
        at = bisect_left(siblings, self._original_dot(first), key=self._original_dot)
        siblings.insert(at, first)
        if at:
            previous = self._spans[siblings[at - 1]]
            return self.rope.following(previous, previous.depth), False
        if side == RIGHT:
            return parent, True
        leftmost = siblings[1]
        while below := self._children[LEFT].get(leftmost):
            leftmost = below[0]
        return self._spans[leftmost], False

    def _original_dot(self, first: Dot) -> Dot:
        """Return the original dot of a span's first element, which orders it among its siblings."""
        span = self._spans[first]
        return (span.run.first[0], span.run.first[1] + span.offset) if span.run.first else first

    def _continues_run(self, actor: str, number: int) -> bool:
        """Return whether an element belongs to a run without being its first."""
        span = self._span_of(actor, number)
        return span is not None and span.run is not None and (actor, number) not in self._store

    def _span_of(self, actor: str, number: int) -> Span | None:
        """Return the span that contains an element, or None."""
        starts = self._starts.get(actor, ())
        if at := bisect_right(starts, number):
            span = self._spans[actor, starts[at - 1]]
            if number < span.dot[1] + span.length:
                return span
        return None

    def _cut(self, first: Dot, length: int) -> Iterable[Span]:
        """Return the spans that hold exactly `length` elements from `first` on, splitting or creating them."""
        span = self._spans.get(first) or self._begin_span(first, length)
        return (span,) if span.length == length else self._cut_several(*first, length)

    def _cut_several(self, actor: str, number: int, length: int) -> Iterator[Span]:
        while length:
            span = self._spans.get((actor, number)) or self._begin_span((actor, number), length)
            if span.length > length:
                self._begin_span((actor, number + length), 0)
            number, length = number + span.length, length - span.length
            yield span

    def _begin_span(self, dot: Dot, length_max: int) -> Span:
        """Return a new span that begins at `dot`: the rest of an existing one, or up to `length_max` new elements."""
        actor, number = dot
        head, starts = self._span_of(actor, number), self._starts.setdefault(actor, [])
        at = bisect_right(starts, number)
        if head is None:
            span = Span(dot, length_max if at == len(starts) else min(length_max, starts[at] - number))
        else:
            kept = number - head.dot[1]
            span = Span(dot, head.length - kept, head.run, head.offset + kept, head.erasures, depth=head.depth + kept)
            head.length = kept
            if head.block != NOWHERE:
                self.rope.refresh(head)
                self.rope.insert(span, head, is_after=True)
        starts.insert(at, number)
        self._spans[dot] = span
        return span
