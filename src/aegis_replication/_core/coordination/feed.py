"""The changes that a watch delivers, and the queries that fetch them from one shard."""

from collections.abc import Callable, Mapping
from typing import Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from aegis_replication._core.coordination.cursors import Position, Span, encode_cursor, joined, part_behind
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX
from aegis_replication.state_machine.coordination import ChangePage, Changes, KeyChange, Select, Selection
from aegis_replication.state_machine.message import contains

Kind: TypeAlias = Literal["put", "delete", "expire"]

POLL_AGE_MS: Final = 1_000
"""The maximum staleness of a replica that accepts a poll."""

_KINDS: Final[tuple[Kind, ...]] = ("put", "delete", "expire")  # by cause


class Change(msgspec.Struct, frozen=True, gc=False):
    """One change of a key. An initial key is a "put" without `previous`."""

    kind: Kind
    key: bytes
    value: bytes | None  # None: the key was removed
    previous: bytes | None  # None: the key was absent
    version: int  # of the key after the change; 0: removed
    revision: int  # of the key's shard; the changes of one batch share it
    ends_revision: bool  # whether this is the watch's last change of that revision
    _after: Position
    _watch: tuple[Span, Mapping[bytes, Position]]
    _lease: int = 0  # of the key after the change; not set for initial keys

    @property
    def cursor(self) -> str:
        """The value of `since=` that resumes the watch after this change."""
        span, positions = self._watch
        return encode_cursor(span, {**positions, self._after.start: self._after}.values())

    def __repr__(self) -> str:
        return f"Change({self.kind!r}, key={self.key!r}, value={self.value!r}, revision={self.revision})"


class Feed:
    """Pages through the initial keys and the changes of one shard: send `query`, `accept` its result, and repeat.

    After a split or merge, each new shard gets a Feed at `position`, which follows the last change that `accept`
    returned. `token` is that of the shard map. It tells the keys of a merged shard apart until their positions meet.
    """

    __slots__ = ("_held", "_next", "_span", "_token", "position")

    def __init__(self, span: Span, position: Position, token: Callable[[bytes], bytes] = bytes) -> None:
        self._span, self.position, self._token = span, position, token
        self._next = min((part.revision, part.row) for part in position.parts)
        self._held: list[KeyChange] = []  # the last row of a page, until it is known whether it ends its revision

    def query(self, wait_ms: int) -> Select | Changes:
        """Return the next query. It may be sent any number of times."""
        at = self.position
        if at.listing is not None:
            start = max(at.listing, self._span[0])  # a cursor's checksum doesn't prevent forgery
            return Select(start, self._span[1], at.revision - 1, KEYS_PER_REPLY_MAX, at.history_id)
        return Changes(*self._span, *self._next, 0 if self._next[1] else wait_ms, at.history_id)

    def accept(self, page: Selection | ChangePage, positions: Mapping[bytes, Position]) -> list[Change]:
        """Advance past `page`, and return its changes. `positions` has those of all shards, by first token."""
        watch = self._span, dict(positions)
        return self._initial_changes(page, watch) if isinstance(page, Selection) else self._history_changes(page, watch)

    def _initial_changes(self, page: Selection, watch: tuple[Span, Mapping[bytes, Position]]) -> list[Change]:
        """Return a page of initial keys as changes."""
        parts, listed = self.position.parts, part_behind(self.position.parts)
        items = [(key, item) for key, item in page.items if self._part_of(key) is listed]

        def position_at(listing: bytes | None) -> Position:
            """Return the position at which the listed part continues with the key `listing`."""
            if len(parts) == 1:
                return replace(listed, listing=listing)
            return joined(replace(part, listing=listing) if part is listed else part for part in parts)

        self.position, revision, changes = position_at(page.cursor), listed.revision - 1, []
        for count, (key, item) in enumerate(items, 1):
            listing = page.cursor if count == len(items) else key + b"\0"
            after, is_last = position_at(listing), listing is None
            changes.append(Change("put", key, item.value, None, item.version, revision, is_last, after, watch))
        return changes

    def _part_of(self, key: bytes) -> Position:
        """Return the part of the position that has `key`."""
        parts = self.position.parts
        return next(part for part in parts if len(parts) == 1 or contains((part.start, part.end), self._token(key)))

    def _history_changes(self, page: ChangePage, watch: tuple[Span, Mapping[bytes, Position]]) -> list[Change]:
        """Return a page of the history as changes."""
        rows, at = self._held + page.changes, self.position
        if type(at) is not Position:
            rows = [
                row for row in rows if (row.revision, row.position) >= ((to := self._part_of(row.key)).revision, to.row)
            ]
        self._next = page.next_revision, page.next_position
        self._held = rows[-1:] if rows and rows[-1].revision == page.next_revision else []
        changes = []
        for row, following in zip(rows, rows[1:] if self._held else [*rows[1:], None], strict=False):
            if following is None or following.revision != row.revision:
                is_last, after = True, at.advanced(row.revision + 1, 0)
            elif following.position != row.position:
                is_last, after = False, at.advanced(row.revision, row.position + 1)
            else:
                is_last, after = False, at.between_ties(row.revision, row.position, self._token(following.key))
            value, version, lease = (row.after.value, row.after.version, row.after.lease) if row.after else (None, 0, 0)
            previous = row.before.value if row.before else None
            kind = _KINDS[row.cause]
            changes.append(Change(kind, row.key, value, previous, version, row.revision, is_last, after, watch, lease))
        if not self._held and page.next_position >= 0:
            self.position = at.advanced(page.next_revision, page.next_position)
        elif changes:
            self.position = changes[-1]._after
        return changes
