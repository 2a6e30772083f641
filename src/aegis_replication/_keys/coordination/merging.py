"""The ways in which a shard's history takes over that of a neighbour. All of them run in steps."""

from collections.abc import Iterable
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

import xxhash

from aegis_replication._keys.coordination.ancestry import Ancestry, Side
from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.coordination import MERGE_ID_BITS, lineage_of
from aegis_replication.state_machine.message import Span

ROWS_MULTIPLE: Final = 2
BYTES_MULTIPLE: Final = 4
COPIED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Each side of a merge keeps these multiples of its limits, and the donor at most so many bytes. The pause of a merge,
and of the next split, grows above all with the rows. Replicated state depends on these numbers: never change them."""


class Merging(NamedTuple):
    """The history of a shard that merges, with the tokens on its side of the boundary and its revision."""

    history: History
    tokens: Span
    revision: int

    def as_side(self) -> Side:
        """Return what the merged history remembers of this one. Rows below the floor aren't carried over."""
        history, unknown = self.history, Trimmed(self.revision + 1)
        history.trimmed.discard_all_rows()
        return Side(history.ancestry, history.id, self.tokens, history.floor, self.revision, history.trimmed, unknown)


def donor_limits(history: History) -> tuple[int, int]:
    """Return how many rows and bytes `history` keeps if its shard is the donor of a merge."""
    return ROWS_MULTIPLE * history.rows_max, min(BYTES_MULTIPLE * history.bytes_max, COPIED_BYTES_MAX)


def is_shortened_by_merge(history: History) -> bool:
    """Return whether a merge might trim `history`."""
    rows_max, bytes_max = donor_limits(history)
    return history.count > rows_max or history.size_bytes > bytes_max


def interleave(receiver: Merging, donor: Merging, new_id: int) -> Steps:
    """Add the donor's rows to the receiver's under their own revisions. The history takes the low bits of `new_id`.

    Rows of the two shards may then have the same revision and position. Such *ties* are in the order of their tokens.
    """
    own = receiver.history
    yield from own.shorten(ROWS_MULTIPLE * own.rows_max, BYTES_MULTIPLE * own.bytes_max)
    pair, sides = sorted((receiver, donor), key=lambda each: each.tokens[0]), []
    for each in pair:
        sides.append((yield from _summarized(each)))
    rows = [[*each.history.rows.since(0)] for each in pair]
    origins = _origins_without_ties(sides, [each[-1][0] if each else 0 for each in rows])
    own.id = merged_id([(side.id, bool(side.ancestry.parts)) for side in sides], new_id)
    own.ancestry = yield from origins.with_parts(sides)
    own.floor = min(side.floor for side in sides)
    own.trimmed = Trimmed(own.floor, watched_by=[side.lost for side in sides])
    yield from own.absorb(donor.history, merge(*rows, key=itemgetter(0, 1)))
    own.keep_beyond_limits(max(receiver.revision, donor.revision))


def _summarized(merging: Merging) -> Steps:
    """Return a Side that knows when its keys last changed."""
    side = merging.as_side()
    written, rows = Trimmed(0).union(side.lost), merging.history.by_key.newest_rows()
    while step := [*islice(rows, STEP_KEYS)]:
        for row in step:
            written.lose(row)
        yield STEP_KEYS
    return side._replace(written=written)


def merged_id(ids: Iterable[tuple[int, bool]], new_id: int) -> int:
    """Return the id of a merged history, from each side's id and whether it has parts, with the low bits of `new_id`.

    The lower lineage wins, so that all shards converge on one. A first merge begins a new lineage, because entry
    format 6 may have shifted the revisions of the same id in another shard.
    """
    lowest = min(id if has_parts else xxhash.xxh3_64_intdigest(id.to_bytes(8)) >> 1 for id, has_parts in ids)
    return lineage_of(lowest) << MERGE_ID_BITS | new_id % 2**MERGE_ID_BITS or 1


def _origins_without_ties(sides: list[Side], newest: list[int]) -> Ancestry:
    """Return origins that let only one side continue at revisions that both have rows for, up to their `newest` ones.

    A client that knows only origins can't express a position between two ties, and would skip the second.
    """
    ahead, floor = newest.index(max(newest)), min(newest)
    if floor > (side := sides[ahead]).floor:
        sides = [sides[1 - ahead], side._replace(floor=floor, lost=side.written)]
    return Ancestry.with_origins((side, 0) for side in sides)


def append_shifted(receiver: Merging, donor: Merging | None, new_id: int) -> Steps:
    """Merge as entry format 6 does: raise the donor's rows above the receiver's. Return the new revision.

    `donor` is None if it has no history. Each such merge can double the revision, so only old entries ask for it.
    """
    own = receiver.history
    kept = Side(
        own.ancestry, own.id, receiver.tokens, 0, receiver.revision, own.trimmed, Trimmed(receiver.revision + 1)
    )
    sides, revision = [(kept, 0)], 0
    if donor is not None:
        offset = max(receiver.revision - donor.history.floor, 0)
        sides, revision = [*sides, (donor.as_side(), offset)], donor.revision + offset
        for row in donor.history.rows.since(0):
            own.append((row[0] + offset, *row[1:]))
            yield 1
    own.id, own.ancestry = new_id, Ancestry.with_origins(sides)
    yield from own.trim()
    return max(receiver.revision, revision)
