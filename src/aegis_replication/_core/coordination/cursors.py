"""Cursors: a watch's position in each range of tokens, and their text form."""

import base64
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec.structs import astuple, replace

from aegis_replication.errors import UNDECODABLE, Compacted, InvalidCursor
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import Header, Origin, Part, Selection, lineage_of
from aegis_replication.state_machine.message import intersection

Span: TypeAlias = tuple[bytes, bytes | None]

ALL_TOKENS: Final[Span] = (b"", None)

_FORMAT: Final = "c1"
_FOREIGN_CURSOR_MESSAGE: Final = (
    "the cursor is from another cluster, from before a restore, a recovery or a repair, or too old for shards that "
    "have merged since: read the current keys"
)


class Position(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Where a watch continues in the tokens from `start` to `end`."""

    start: bytes
    end: bytes | None
    history_id: Annotated[int, msgspec.Meta(ge=1)]
    revision: Annotated[int, msgspec.Meta(ge=1)]
    row: Annotated[int, msgspec.Meta(ge=0)] = 0
    listing: bytes | None = None  # the next initial key, as of the previous revision; None: all were delivered

    @property
    def parts(self) -> tuple[Position, ...]:
        """The position of each range of tokens, in their order."""
        return (self,)

    def advanced(self, revision: int, row: int) -> Position:
        """Return the position after all rows before this one."""
        return Position(self.start, self.end, self.history_id, revision, row)

    def between_ties(self, revision: int, row: int, token: bytes) -> Position:
        """Return the position after the rows with this revision and position whose tokens are below `token`."""
        before, after = self.advanced(revision, row), self.advanced(revision, row + 1)
        return joined([*translated([after], (b"", token)), *translated([before], (token, None))])

    def check(self, header: Header) -> None:
        """Raise Compacted unless this position belongs to the history that the linearizable `header` describes."""
        if any(each.history_id != header.history_id or each.revision > header.revision + 1 for each in self.parts):
            raise Compacted(_FOREIGN_CURSOR_MESSAGE, header.floor)


class _Uneven(Position, frozen=True):
    """The positions in a merged shard, until they meet. The inherited fields are those of the part that is behind."""

    ranges: tuple[Position, ...] = ()

    @property
    def parts(self) -> tuple[Position, ...]:
        """The position of each range of tokens, in their order."""
        return self.ranges

    def advanced(self, revision: int, row: int) -> Position:
        """Return the position after all rows before this one. No part goes back."""
        return joined(each.advanced(*max((revision, row), (each.revision, each.row))) for each in self.ranges)


def joined(parts: Iterable[Position]) -> Position:
    """Return the position that consists of adjacent `parts`."""
    runs = [[*run] for _, run in groupby(parts, key=lambda each: astuple(each)[2:])]
    ranges = tuple(replace(run[0], end=run[-1].end) for run in runs)
    fields: tuple[Any, ...] = (ranges[0].start, ranges[-1].end, *astuple(part_behind(ranges))[2:], ranges)
    return _Uneven(*fields) if len(ranges) > 1 else ranges[0]


def part_behind(parts: Iterable[Position]) -> Position:
    """Return the part that is read next. Initial keys precede all changes."""
    return min(parts, key=lambda each: (each.listing is None, each.revision, each.row))


def position_after(shard: Shard, found: Selection, *, initial: bool) -> Position:
    """Return the position after the revision of `found`. With `initial`, the rest of the selection comes first."""
    header = found.header
    return Position(
        shard.start, shard.end, header.history_id, header.revision + 1, 0, found.cursor if initial else None
    )


def position_in(
    shard: Shard, positions: Iterable[Position], tokens: Span = ALL_TOKENS, found: Selection | None = None
) -> Position:
    """Return the position of `shard`, after any splits and merges. Raises Compacted unless `positions` cover it.

    Only the `tokens` that can have watched keys count. `found` is that of `translated`.
    """
    wanted = intersection(shard.tokens, tokens) or shard.tokens
    parts = _covering(wanted, translated(positions, wanted, found))
    parts[0] = replace(parts[0], start=shard.start)
    return joined([*parts[:-1], replace(parts[-1], end=shard.end)])


def translated(positions: Iterable[Position], tokens: Span, found: Selection | None = None) -> list[Position]:
    """Return the parts of `positions` within `tokens`, in their order.

    With `found`, the result of a Select with a limit of 0, they are positions in the history of its shard. Raises
    Compacted if that history lacks a change of the selected range after one of them.
    """
    parts = [
        replace(part, start=span[0], end=span[1])
        for position in positions
        for part in position.parts
        if (span := intersection(tokens, (part.start, part.end)))
    ]
    if found is not None:
        parts = [new for part in parts for new in _continued(part, found)]
    return sorted(parts, key=lambda part: part.start)


def combined(selections: Sequence[Selection]) -> Selection:
    """Return the Selection with which `translated` accounts for the ranges of all `selections`, from one shard."""
    return replace(
        selections[0],
        unchanged_since=tuple(map(max, zip(*[each.unchanged_since for each in selections], strict=True))),
        quiet_since=tuple(map(max, zip(*[each.quiet_since for each in selections], strict=True))),
        parts=tuple(
            max(same, key=lambda part: part.unchanged_since)
            for same in zip(*[each.parts for each in selections], strict=True)
        ),
    )


def _continued(old: Position, found: Selection) -> list[Position]:
    """Return the positions that correspond to `old` in the history of `found`. Raises Compacted.

    Each skips the revisions that a merge has dropped, or all up to the last merge, if the selected range has no change
    among them.
    """
    if old.history_id == (current := found.header.history_id):
        return [old]
    merged_revision = max((each.last for each in found.parts), default=0)
    for origin, quiet_since in zip(found.origins, found.quiet_since, strict=False):
        is_quiet = origin.id == old.history_id and quiet_since < old.revision <= origin.last + 1
        if is_quiet and found.parts and (tokens := intersection(origin.tokens, (old.start, old.end))):
            skipped = Position(*tokens, current, merged_revision + 1, 0, old.listing)
            after = [] if tokens[1] is None else translated([old], (tokens[1], None), found)
            return [*translated([old], (b"", tokens[0]), found), skipped, *after]
    parts = []
    for origin, unchanged_since in sorted(_origins_of(old, found), key=lambda each: each[0].tokens[0]):
        if min(unchanged_since, origin.floor) < old.revision <= max(origin.last, origin.floor) + 1:
            revision, row = max((old.revision, old.row), (origin.floor + 1, 0))
            if not origin.age and revision > origin.last:  # all later rows up to the merge are those of other tokens
                revision = merged_revision + 1
            new = replace(old, history_id=current, revision=revision + origin.offset, row=row)
            parts += translated([new], origin.tokens)
    return _covering((old.start, old.end), parts)


def _origins_of(old: Position, found: Selection) -> Iterator[tuple[Origin, int]]:
    """Yield the origins that `old` can be from, each with its `unchanged_since`. A part counts as one of age 0."""
    exact = [each for each in zip(found.origins, found.unchanged_since, strict=True) if each[0].id == old.history_id]
    for part in found.parts or [Part(ALL_TOKENS, (), 0, 0)]:
        if lineage_of(old.history_id) in part.lineages:
            yield Origin(part.tokens, old.history_id, part.floor, part.last), part.unchanged_since
        else:
            for origin, unchanged_since in exact:
                if tokens := intersection(origin.tokens, part.tokens):
                    yield replace(origin, tokens=tokens), unchanged_since


def _covering(tokens: Span, parts: list[Position]) -> list[Position]:
    """Return `parts`. Raises Compacted unless they cover each of `tokens` once."""
    if [tokens[0], *[part.end for part in parts]] != [*[part.start for part in parts], tokens[1]]:
        raise Compacted(_FOREIGN_CURSOR_MESSAGE)
    return parts


def encode_cursor(span: Span, positions: Iterable[Position]) -> str:
    """Return the cursor of a watch on the keys of `span`, as text that is safe in URLs and shells."""
    body = msgspec.msgpack.encode((span, [part for each in positions for part in each.parts]))
    return _FORMAT + base64.urlsafe_b64encode(_checksum(body) + body).decode().rstrip("=")


def decode_cursor(cursor: object) -> tuple[Span, list[Position]]:
    """Return the keys and positions of a cursor. Raises InvalidCursor if it is malformed."""
    try:
        text = cursor.decode() if isinstance(cursor, bytes) else cursor
        if isinstance(text, str) and (text := text.strip()).startswith(_FORMAT):
            # Since Python 3.15, `urlsafe_b64decode` would warn about a damaged cursor that contains "+" or "/".
            data = base64.b64decode(text.removeprefix(_FORMAT).replace("-", "+").replace("_", "/") + "==")
            if data[:4] == _checksum(data[4:]):
                return msgspec.msgpack.decode(data[4:], type=tuple[Span, list[Position]])
    except (*UNDECODABLE, ValueError):
        pass
    raise InvalidCursor(f"since = {cursor!r:.60} is not a cursor: give the whole `cursor` of a change or a watch")


def _checksum(body: bytes) -> bytes:
    """Return the four bytes that detect a truncated or mistyped cursor."""
    return zlib.crc32(body).to_bytes(4, "big")
