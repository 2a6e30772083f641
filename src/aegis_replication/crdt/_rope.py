"""The elements of a sequence in their order, as a B-tree that finds an index or a subtree's end in logarithmic time."""

from collections.abc import Callable, Iterator, Sequence
from math import ceil
from typing import Any, Final

import msgspec

from aegis_replication.vector_clock import Dot

NOWHERE: Final = -1
"""The block number of a span that isn't in the rope, and of the top block."""

_ITEMS_PER_BLOCK_MAX: Final = 32


class Span(msgspec.Struct, eq=False, gc=False):
    """Elements with consecutive dots, from `dot` on, that are adjacent in the sequence and equally visible."""

    dot: Dot
    length: int
    run: Any = None  # the insert that contains the elements; None if the store doesn't have it
    offset: int = 0  # within the run
    erasures: int = 0  # the number of deletes that target the elements
    size: int = 0  # the number of visible elements: `length` or 0
    depth: int = 0  # of the first element; each further one is deeper by 1
    block: int = NOWHERE
    # The sorted children of a parent, which is alone in its span. Empty if the only one is the next element of the run.
    left: Sequence[Dot] = ()
    right: Sequence[Dot] = ()


class _Block(msgspec.Struct, eq=False, gc=False):
    """A node of the B-tree. Its items are either spans or blocks."""

    items: list[Any]
    size: int = 0  # the sum over its items
    depth: int = 0  # the minimum over its items
    block: int = NOWHERE
    content: Any = None  # a cache of the visible elements, if the items are spans


class Rope:
    """A list of spans between the invisible spans `start` and `end`, whose depth is 0. No span is ever removed."""

    __slots__ = ("_blocks", "end", "start", "top")

    def __init__(self, start: Dot) -> None:
        self.start, self.end = Span(start, 1, block=0), Span(start, 1, block=0)
        self.top = _Block([self.start, self.end])
        # Items refer to their block by its number here, so that a rope has no reference cycle.
        self._blocks = [self.top]

    def find(self, index: int) -> tuple[Span, int]:
        """Return the span of the visible element at `index`, which must exist, and the element's offset in it."""
        item: Any = self.top
        while type(item) is _Block:
            items = item.items
            for item in items:
                if index < item.size:
                    break
                index -= item.size
        return item, index

    def following(self, span: Span, depth: int, *, or_visible: bool = False) -> Span:
        """Return the first span after `span` that is no deeper than `depth` or, with `or_visible`, is visible."""
        passed: Any = span
        items: list[Any] = []
        while True:
            for item in items:
                if item.depth <= depth or (or_visible and item.size):
                    if type(item) is Span:
                        return item
                    items = item.items
                    break
            else:
                block = self._blocks[passed.block]
                items, passed = block.items[block.items.index(passed) + 1 :], block

    def chunks(self, join: Callable[[list[Any]], Any]) -> Iterator[Any]:
        """Yield the visible content in order, in parts. `join` concatenates slices of runs."""
        stack = [self.top]
        while stack:
            block = stack.pop()
            if type(block.items[0]) is _Block:
                stack += [each for each in reversed(block.items) if each.size]
                continue
            if block.content is None:
                block.content = join(
                    [span.run.content[span.offset : span.offset + span.size] for span in block.items if span.size]
                )
            yield block.content

    def insert(self, spans: list[Span], neighbour: Span, *, is_after: bool) -> None:
        """Insert `spans`, in this order, directly before or after `neighbour`."""
        number, size, depth = neighbour.block, 0, spans[0].depth
        for span in spans:
            span.block, span.size = number, 0 if span.erasures else span.length
            size += span.size
            if span.depth < depth:  # faster than min()
                depth = span.depth
        block = self._blocks[number]
        at = block.items.index(neighbour) + is_after
        block.items[at:at] = spans
        self._grow(number, size, depth)
        while len(block.items) > _ITEMS_PER_BLOCK_MAX:
            block = self._split(block)

    def refresh(self, span: Span) -> None:
        """Update the blocks above a span whose length or erasures have changed."""
        if span.block != NOWHERE:
            growth = (0 if span.erasures else span.length) - span.size
            span.size += growth
            self._grow(span.block, growth, span.depth)

    def _grow(self, number: int, growth: int, depth: int) -> None:
        """Add `growth` to the size of a block of spans and of those above it, and limit their depth to `depth`."""
        blocks = self._blocks
        blocks[number].content = None
        while number != NOWHERE:
            block = blocks[number]
            block.size += growth
            if depth < block.depth:
                block.depth = depth
            number = block.block

    def _split(self, block: _Block) -> _Block:
        """Divide an overfull block evenly among itself and new ones, and return the block that contains them."""
        if block is self.top:
            self.top = self._new_block([block], NOWHERE)
        items, above = block.items, self._blocks[block.block]
        length = ceil(len(items) / ceil(len(items) / _ITEMS_PER_BLOCK_MAX))
        others = [self._new_block(items[at : at + length], block.block) for at in range(length, len(items), length)]
        del items[length:]
        block.size -= sum([other.size for other in others])
        block.depth = min([item.depth for item in items])
        at = above.items.index(block) + 1
        above.items[at:at] = others
        return above

    def _new_block(self, items: list[Any], above: int) -> _Block:
        number, size, depth = len(self._blocks), 0, items[0].depth
        for item in items:
            item.block = number
            size += item.size
            if item.depth < depth:
                depth = item.depth
        block = _Block(items, size, depth, above)
        self._blocks.append(block)
        return block
