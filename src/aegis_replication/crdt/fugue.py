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
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple, TypeAlias

import msgspec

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
_STEP: Final = range(8)  # the visits to spans in one step of a traversal
_SPANS_INSERTED_MIN: Final = 100  # a traversal gathers so many before it changes the rope


class Run(msgspec.Struct, frozen=True, gc=False):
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

    __slots__ = ("_store", "_context", "_starts", "_ends", "_spans", "_waiting", "_removed", "_due", "added",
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
        self._starts = defaultdict[str, list[int]](list)
        # Actor -> the number after its last span.
        self._ends: dict[str, int] = {}
        # Element that the store lacks and the context hasn't seen -> its child runs.
        self._waiting: dict[Dot, list[Span]] = {}
        # The parents whose children were attached to the root.
        self._removed: set[Dot] = set()
        # The runs that the next `update` tries to place, each by its first span.
        self._due: list[Span] = []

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
        """Add the entries in `added`, a few spans in each step. Exhaust the steps before any other call."""
        store, ends, added, self.added = self._store, self._ends, self.added, []
        targets: list[tuple[str, int, int]] = []
        for dot in added:
            entry, (actor, number) = store[dot], dot
            if type(entry) is not Run:
                targets += entry.targets
            elif number < ends.get(actor, 0):
                yield from self._add_among_spans(dot, entry)
            else:  # as for most runs, no entry has mentioned this element or a later one
                self._spans[dot] = span = Span(dot, len(entry.content), entry)
                self._starts[actor].append(number)
                ends[actor] = number + span.length
                self._due.append(span)
            yield
        for actor, first, last in targets:
            for span in self._cut((actor, first), last - first + 1):
                span.erasures += 1
                self.rope.refresh(span)
                yield
        yield from self._place_due()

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
            children = (*span.left, *span.right) if (span := self._spans.get(dot)) else ()
            if dot in self._removed or any(child in read for child in children):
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

    def _add_among_spans(self, first: Dot, run: Run) -> Iterator[None]:
        """Give a run the spans of its elements, which other entries may have mentioned, and make it due."""
        spans, overlaps = [], False
        for span in self._cut(first, len(run.content)):
            spans.append(span)
            overlaps |= span.run is not None
            self.is_outdated |= overlaps or span.dot in self._removed
            yield
        if not overlaps:  # in a new tree, only the runs of a corrupt state overlap
            self._due.append(spans[0])
            for span in spans:
                span.run, span.offset = run, span.dot[1] - first[1]
                self._due += self._waiting.pop(span.dot, ())

    def _place_due(self) -> Iterator[None]:
        """Place each due run, or let it wait for its parent.

        Runs whose parents aren't in the rope are linked first, so that a whole subtree enters the rope in one piece.
        """
        spans, tops = self._spans, list[tuple[Span, int, Span]]()
        for span in self._due:
            run = span.run
            if (parent := spans.get(run.parent)) is None or parent.length > 1:
                (parent,) = self._cut(run.parent, 1)
            if parent.block != NOWHERE:
                tops.append((parent, run.side, span))
            elif parent.run is not None:
                self._link(parent, run.side, span.dot)
            elif run.parent not in self._context:
                self._waiting.setdefault(run.parent, []).append(span)
            else:
                self._removed.add(run.parent)
                tops.append((self.rope.start, RIGHT, span))
            yield
        self._due.clear()
        for parent, side, top in tops:
            top.depth = parent.depth + side
            yield from self._insert_subtree(top, *self._neighbour(parent, side, self._link(parent, side, top.dot)))

    def _link(self, parent: Span, side: int, first: Dot) -> int:
        """Add a run to the children of `parent`, and return its position among them."""
        if side == LEFT and not parent.left:
            parent.left = (first,)  # unlike a list, a tuple costs the garbage collector nothing
            return 0
        if side == RIGHT and not parent.right:
            if parent.run is None or parent.offset + 1 == len(parent.run.content):
                parent.right = (first,)
                return 0
            parent.right = ((parent.dot[0], parent.dot[1] + 1),)
        siblings = parent.right if side else parent.left
        if not isinstance(siblings, list):
            siblings = [*siblings]
            parent.left, parent.right = (parent.left, siblings) if side else (siblings, parent.right)
        at = bisect_left(siblings, self._original_dot(first), key=self._original_dot)
        siblings.insert(at, first)
        return at

    def _neighbour(self, parent: Span, side: int, at: int) -> tuple[Span, bool]:
        """Return the neighbour in the rope of the new child at position `at`, and whether the child follows it."""
        siblings = parent.right if side else parent.left
        if at:
            previous = self._spans[siblings[at - 1]]
            return self.rope.following(previous, previous.depth), False
        if side == RIGHT or len(siblings) == 1:
            return parent, side == RIGHT
        leftmost = self._spans[siblings[1]]
        while leftmost.left:
            leftmost = self._spans[leftmost.left[0]]
        return leftmost, False

    def _insert_subtree(self, top: Span, neighbour: Span, is_after: bool) -> Iterator[None]:
        """Insert `top`, whose depth is set, and all its descendants beside `neighbour`."""
        spans, ordered = self._spans, list[Span]()
        stack: list[Any] = [top]  # a span below None waits only for its left children
        while stack:
            for _ in _STEP:
                if (span := stack.pop()) is None:
                    span = stack.pop()
                elif span.left:
                    stack += span, None
                    for dot in span.left[::-1]:
                        stack.append(child := spans[dot])
                        child.depth = span.depth
                    continue
                ordered.append(span)
                if span.right:
                    for dot in span.right[::-1]:
                        stack.append(child := spans[dot])
                        child.depth = span.depth + 1
                elif span.offset + span.length < len(span.run.content):
                    stack.append(child := spans[span.dot[0], span.dot[1] + span.length])
                    child.depth = span.depth + span.length
                elif not stack:
                    break
            if not stack or len(ordered) >= _SPANS_INSERTED_MIN:
                self.rope.insert(ordered, neighbour, is_after=is_after)
                neighbour, is_after, ordered = ordered[-1], True, []
            yield

    def _original_dot(self, first: Dot) -> Dot:
        """Return the original dot of a span's first element, which orders it among its siblings."""
        span = self._spans[first]
        return (span.run.first[0], span.run.first[1] + span.offset) if span.run.first else first

    def _continues_run(self, actor: str, number: int) -> bool:
        """Return whether an element belongs to a run without being its first."""
        starts = self._starts.get(actor, ())
        if not (at := bisect_right(starts, number)):
            return False
        span = self._spans[actor, starts[at - 1]]
        return number < span.dot[1] + span.length and span.run is not None and (actor, number) not in self._store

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
        starts = self._starts[actor]
        at = bisect_right(starts, number)
        head = self._spans[actor, starts[at - 1]] if at else None
        if head is None or head.dot[1] + head.length <= number:
            span = Span(dot, length_max if at == len(starts) else min(length_max, starts[at] - number))
            self._ends[actor] = max(self._ends.get(actor, 0), number + span.length)
        else:
            kept = number - head.dot[1]
            span = Span(dot, head.length - kept, head.run, head.offset + kept, head.erasures, depth=head.depth + kept)
            head.length = kept
            if head.block != NOWHERE:
                self.rope.refresh(head)
                self.rope.insert([span], head, is_after=True)
        starts.insert(at, number)
        self._spans[dot] = span
        return span
