"""The ways in which a shard's history takes over that of a neighbour. All of them run in steps."""

from collections.abc import Iterable
from heapq import merge
from math import inf
from operator import itemgetter
from typing import Final, NamedTuple

import xxhash

from aegis_replication.state_machine._coordination.ancestry import Ancestry, Side
from aegis_replication.state_machine._coordination.history import History
from aegis_replication.state_machine._coordination.tables import HistoryRow
from aegis_replication.state_machine._coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import Steps
from aegis_replication.state_machine.coordination import MERGE_ID_BITS, lineage_of
from aegis_replication.state_machine.message import Span

LIMIT_MULTIPLE: Final = 4
COPIED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Each side of a merge keeps this multiple of its limits, and the donor at most so many bytes, because its calls wait
while they are copied. Replicated state depends on both numbers: never change them."""


class Merging(NamedTuple):
    """The history of a shard that merges, with the tokens on its side of the boundary and its revision."""

    history: History
    tokens: Span
    revision: int

    def as_side(self) -> Side:
        """Return what the merged history must remember of this one. Rows below the floor aren't carried over."""
        history = self.history
        history.trimmed.discard_all_rows()
        return Side(history.ancestry, history.id, self.tokens, history.floor, self.revision, history.trimmed)


def donor_limits(history: History) -> tuple[int, int]:
    """Return how many rows and bytes `history` keeps if its shard is the donor of a merge."""
    return LIMIT_MULTIPLE * history.rows_max, min(LIMIT_MULTIPLE * history.bytes_max, COPIED_BYTES_MAX)


def is_shortened_by_merge(history: History) -> bool:
    """Return whether a merge might trim `history`."""
    rows_max, bytes_max = donor_limits(history)
    return history.count > rows_max or history.size_bytes > bytes_max


def interleave(receiver: Merging, donor: Merging, new_id: int) -> Steps:
    """Add the donor's rows to the receiver's under their own revisions. The history takes the low bits of `new_id`.

    Rows of the two shards may then have the same revision and position. Such *ties* are in the order of their tokens.
    """
    own = receiver.history
    yield from own.shorten(LIMIT_MULTIPLE * own.rows_max, LIMIT_MULTIPLE * own.bytes_max)
    pair = sorted((receiver, donor), key=lambda each: each.tokens[0])
    sides, rows = [each.as_side() for each in pair], [[*each.history.rows.since(0)] for each in pair]
    origins = yield from _origins_without_ties(sides, rows)
    own.id = merged_id([(side.id, bool(side.ancestry.parts)) for side in sides], new_id)
    own.ancestry = yield from origins.with_parts(sides)
    own.floor = min(side.floor for side in sides)
    own.trimmed = Trimmed(own.floor, watched_by=[side.trimmed for side in sides])
    while own.rows.pop_oldest(inf):
        yield 1
    for row in merge(*rows, key=itemgetter(0, 1)):
        own.rows.append(row)
        yield 1
    for row in donor.history.rows.since(0):
        own.index(row)
        yield 1
    own.keep_beyond_limits(max(receiver.revision, donor.revision))


def merged_id(ids: Iterable[tuple[int, bool]], new_id: int) -> int:
    """Return the id of a merged history, from each side's id and whether it has parts, with the low bits of `new_id`.

    The lower lineage wins, so that all shards converge on one. A first merge begins a new lineage, because entry
    format 6 may have shifted the revisions of the same id in another shard.
    """
    lowest = min(id if has_parts else xxhash.xxh3_64_intdigest(id.to_bytes(8)) >> 1 for id, has_parts in ids)
    return lineage_of(lowest) << MERGE_ID_BITS | new_id % 2**MERGE_ID_BITS or 1


def _origins_without_ties(sides: list[Side], rows: list[list[HistoryRow]]) -> Steps:
    """Return an Ancestry whose origins let only one side continue at revisions that both have rows for.

    A client that knows only origins can't express a position between two ties, and would skip the second.
    """
    newest = [each[-1][0] if each else 0 for each in rows]
    ahead, floor = newest.index(max(newest)), min(newest)
    if floor > (side := sides[ahead]).floor:
        hidden = Trimmed(0).union(side.trimmed)
        for row in rows[ahead]:
            if row[0] > floor:
                break
            hidden.lose(row)
            yield 1
        sides = [sides[1 - ahead], side._replace(floor=floor, trimmed=hidden)]
    return Ancestry.with_origins((side, 0) for side in sides)


def append_shifted(receiver: Merging, donor: Merging | None, new_id: int) -> Steps:
    """Merge as entry format 6 does: raise the donor's rows above the receiver's. Return the new revision.

    `donor` is None if it has no history. Each such merge can double the revision, so only old entries ask for it.
    """
    own = receiver.history
    sides, revision = [(Side(own.ancestry, own.id, receiver.tokens, 0, receiver.revision, own.trimmed), 0)], 0
    if donor is not None:
        offset = max(receiver.revision - donor.history.floor, 0)
        sides, revision = [*sides, (donor.as_side(), offset)], donor.revision + offset
        for row in donor.history.rows.since(0):
            own.append((row[0] + offset, *row[1:]))
            yield 1
    own.id, own.ancestry = new_id, Ancestry.with_origins(sides)
    yield from own.trim()
    return max(receiver.revision, revision)
