"""The record of the histories that merges have joined into one, so that earlier positions stay valid.

A merge interleaves the rows of two histories, and changes no revision. A position in either is therefore also one in
the merged history, unless its shard had trimmed what follows it. For each range of tokens, a *part* records that
floor, and the lineages of the earlier ids. Parts don't grow with the number of merges, so a position outlasts any
number of them.

*Origins* describe each of the last merges. Clients that don't know parts need them, and so do positions from before a
merge in entry format 6, which raised the donor's revisions. They also let a position skip to the last merge if its
range has no change before that, so that it no longer depends on the other side's rows.
"""

from collections.abc import Iterable
from functools import cache, partial
from typing import Final, NamedTuple, TypeAlias

from msgspec.structs import replace

from aegis_replication._keys.coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.coordination import Origin, Part, lineage_of
from aegis_replication.state_machine.message import Span, intersection

ORIGINS_MAX: Final = 64
PARTS_MAX: Final = 256
"""How many of each a history keeps. Replicated state depends on these numbers: never change them."""

_LostPart: TypeAlias = tuple[Part, Trimmed]


class _Rows(NamedTuple):
    """A summary of rows that followed the positions of an origin, in a history that has merged since."""

    summary: Trimmed
    offset: int = 0  # of the origin in that history
    above: int = 0  # only rows above this revision of the origin count


class _Known(NamedTuple):
    """A replica's summaries of the rows after the positions of an origin."""

    lost: tuple[_Rows, ...]  # those up to its floor
    written: tuple[_Rows, ...]  # all up to the last merge

    @classmethod
    def nothing(cls, origin: Origin) -> _Known:
        """Return the knowledge of a replica that hasn't applied the merge: any key may have changed."""
        return cls((_Rows(Trimmed(origin.floor)),), (_Rows(Trimmed(origin.last + 1)),))


class Side(NamedTuple):
    """One of the two histories of a merge."""

    ancestry: Ancestry
    id: int
    tokens: Span  # all on its side of the boundary
    floor: int
    revision: int
    lost: Trimmed  # its rows up to `floor`
    written: Trimmed  # its rows up to `revision`


class Ancestry:
    """The origins and parts of a history. They are replicated, and immutable.

    The replica that has applied the merges also knows which keys had rows. Others know only the floors.
    """

    def __init__(self, origins: tuple[Origin, ...] = (), parts: tuple[Part, ...] = ()) -> None:
        self.origins, self.parts = origins, parts  # the newest origin first; the parts in the order of tokens
        self._known = {origin: _Known.nothing(origin) for origin in origins}
        self._lost = {part: Trimmed(part.floor) for part in parts}

    def last_changes(self, start: bytes, end: bytes | None) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the `unchanged_since` and the `quiet_since` of a Selection of [start, end)."""
        last_in = cache(lambda summary: summary.last_lost(start, end))

        def last_of(rows: tuple[_Rows, ...]) -> int:
            """Return the highest revision at which the range may have one of `rows`, or 0."""
            return max((last for each in rows if (last := last_in(each.summary) - each.offset) > each.above), default=0)

        known = self._known.values()
        return tuple(last_of(each.lost) for each in known), tuple(last_of(each.written) for each in known)

    def parts_for(self, start: bytes, end: bytes | None) -> tuple[Part, ...]:
        """Return the parts, each with the revision after which [start, end) has no change up to the part's floor."""
        return tuple(replace(part, unchanged_since=lost.last_lost(start, end)) for part, lost in self._lost.items())

    @classmethod
    def with_origins(cls, sides: Iterable[tuple[Side, int]]) -> Ancestry:
        """Return an ancestry with only the origins of a merge. Each side comes with the offset of its revisions."""
        known = {origin: each for side, offset in sides for origin, each in _origins_of(side, offset).items()}
        joined = cls(tuple(sorted(known, key=lambda each: each.age)[:ORIGINS_MAX]))
        joined._known = {origin: known[origin] for origin in joined.origins}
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
        joined._known, joined._lost = self._known, dict(lost)
        return joined


def _origins_of(side: Side, offset: int) -> dict[Origin, _Known]:
    """Return a side and its own origins as origins of the merged history, each with what is known about it."""
    origins, last_merge = {}, max((part.last for part in side.ancestry.parts), default=0)
    for old, known in ({Origin(side.tokens, side.id, 0, side.revision): _Known((), ())} | side.ancestry._known).items():
        if tokens := intersection(side.tokens, old.tokens):
            floor = max(old.floor, side.floor - old.offset)
            lost = (*known.lost, _Rows(side.lost, old.offset, old.floor)) if floor > old.floor else known.lost
            written = (*known.written, _Rows(side.written, 0, last_merge if old.age else 0))
            origins[Origin(tokens, old.id, floor, old.last, old.offset + offset, old.age + 1)] = _Known(lost, written)
    return origins


def _parts_of(side: Side) -> Steps:
    """Return the parts of a side, each with what it has lost. Equal neighbours become one part."""
    parts: list[_LostPart] = []
    for old, lost in (side.ancestry._lost or {Part(side.tokens, (), 0, 0): Trimmed(0)}).items():
        if tokens := intersection(side.tokens, old.tokens):
            lineages = tuple(sorted({*old.lineages, lineage_of(side.id)}))
            part = Part(tokens, lineages, max(old.floor, side.floor), side.revision)
            parts.append((part, lost.union(side.lost, above=old.floor) if side.floor > old.floor else lost))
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
