"""What merges have joined into one history, so that positions from before them stay valid.

A merge interleaves the rows of two histories, and changes no revision. A position in either is therefore also one in
the merged history, unless its shard had trimmed what follows it. For each range of tokens, a *part* records that
floor, and the lineages of the earlier ids. Parts don't grow with the number of merges, so a position outlasts any
number of them.

*Origins* describe each of the last merges. Clients that don't know parts need them, and so do positions from before a
merge in entry format 6, which raised the donor's revisions.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from aegis_replication.state_machine._coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.coordination import Origin, Part, lineage_of
from aegis_replication.state_machine.message import Span, intersection

ORIGINS_MAX: Final = 64
PARTS_MAX: Final = 256
"""How many of each a history keeps. Replicated state depends on these numbers: never change them."""

_LostPart: TypeAlias = tuple[Part, Trimmed]


class _Gap(NamedTuple):
    """The rows that are missing from a merged history, although they continued an origin."""

    trimmed: Trimmed
    offset: int = 0  # of the origin in the history that lost them
    floor: int = 0  # of the origin, before the merge


class Side(NamedTuple):
    """One of the two histories of a merge."""

    ancestry: "Ancestry"
    id: int
    tokens: Span  # all on its side of the boundary
    floor: int
    revision: int
    trimmed: Trimmed  # its rows up to `floor`


class Ancestry:
    """The origins and parts of a history. They are replicated, and immutable.

    The replica that has applied the merges also knows which keys had rows below each floor. Others know only the floor.
    """

    def __init__(self, origins: tuple[Origin, ...] = (), parts: tuple[Part, ...] = ()) -> None:
        self.origins, self.parts = origins, parts  # the newest origin first; the parts in the order of tokens
        self._gaps: dict[Origin, tuple[_Gap, ...]] = {each: (_Gap(Trimmed(each.floor)),) for each in origins}
        self._lost = {part: Trimmed(part.floor) for part in parts}

    def unchanged_since(self, origin: Origin, start: bytes, end: bytes | None) -> int:
        """Return a revision of `origin` after which [start, end) has no change up to the origin's floor."""
        lost = [(gap.trimmed.last_lost(start, end) - gap.offset, gap.floor) for gap in self._gaps[origin]]
        return max((revision for revision, floor in lost if revision > floor), default=0)

    def parts_for(self, start: bytes, end: bytes | None) -> tuple[Part, ...]:
        """Return the parts, each with the revision after which [start, end) has no change up to the part's floor."""
        return tuple(replace(part, unchanged_since=lost.last_lost(start, end)) for part, lost in self._lost.items())

    @classmethod
    def with_origins(cls, sides: Iterable[tuple[Side, int]]) -> "Ancestry":
        """Return an ancestry with only the origins of a merge. Each side comes with the offset of its revisions."""
        gaps = {origin: each for side, offset in sides for origin, each in _origins_of(side, offset).items()}
        joined = cls(tuple(sorted(gaps, key=lambda each: each.age)[:ORIGINS_MAX]))
        joined._gaps = {origin: gaps[origin] for origin in joined.origins}
        return joined

    def with_parts(self, sides: list[Side]) -> Steps:
        """Return an ancestry with these origins, and the parts of `sides`, which are in the order of tokens."""
        lost: list[_LostPart] = []
        for side in sides:
            lost += yield from _parts_of(side)
        while len(lost) > PARTS_MAX:
            at = min(range(1, len(lost)), key=partial(_coalescing_cost, lost))
            lost[at - 1 : at + 1] = [_coalesced(lost[at - 1], lost[at])]
        joined = Ancestry(self.origins, tuple(part for part, _ in lost))
        joined._gaps, joined._lost = self._gaps, dict(lost)
        return joined


def _origins_of(side: Side, offset: int) -> dict[Origin, tuple[_Gap, ...]]:
    """Return a side and its own origins as origins of the merged history, each with its gaps."""
    origins = {}
    for old, gaps in ({Origin(side.tokens, side.id, 0, side.revision): ()} | side.ancestry._gaps).items():
        if tokens := intersection(side.tokens, old.tokens):
            floor = max(old.floor, side.floor - old.offset)
            new = Origin(tokens, old.id, floor, old.last, old.offset + offset, old.age + 1)
            origins[new] = (*gaps, _Gap(side.trimmed, old.offset, old.floor)) if floor > old.floor else gaps
    return origins


def _parts_of(side: Side) -> Steps:
    """Return the parts of a side, each with what it has lost. Equal neighbours become one part."""
    parts: list[_LostPart] = []
    for old, lost in (side.ancestry._lost or {Part(side.tokens, (), 0, 0): Trimmed(0)}).items():
        if tokens := intersection(side.tokens, old.tokens):
            lineages = tuple(sorted({*old.lineages, lineage_of(side.id)}))
            part = Part(tokens, lineages, max(old.floor, side.floor), side.revision)
            parts.append((part, lost.union(side.trimmed, above=old.floor) if side.floor > old.floor else lost))
            if len(parts) > 1 and (parts[-2][0].lineages, parts[-2][0].floor) == (lineages, part.floor):
                parts[-2:] = [_coalesced(*parts[-2:])]
            yield STEP_KEYS  # a union copies all watched ranges
    return parts


def _coalescing_cost(parts: list[_LostPart], at: int) -> tuple[bool, bool, int]:
    """Return a sort key that is lowest if the fewest positions end when a part joins the one before it."""
    left, right = parts[at - 1][0], parts[at][0]
    return left.last != right.last, left.lineages != right.lineages, abs(left.floor - right.floor)


def _coalesced(left: _LostPart, right: _LostPart) -> _LostPart:
    """Return one part for two neighbours of the same side. It continues only the positions that both continue."""
    first, second = left[0], right[0]
    lineages, floor = tuple(sorted({*first.lineages} & {*second.lineages})), max(first.floor, second.floor)
    lost = left[1].union(right[1]) if first.floor == second.floor else Trimmed(floor)
    return Part((first.tokens[0], second.tokens[1]), lineages, floor, first.last), lost
