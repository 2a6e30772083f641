"""The queries that let an index lookup or a transaction make several reads with one confirmation by a majority.

docs/internals/why-it-is-safe.md describes how clients use them.
"""

from typing import Final, TypeAlias

from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    GetMany,
    Item,
    Page,
    Range,
    ReverseRange,
    _Result,
)
from aegis_replication.state_machine.limits import REVISION_HIGHEST, KeyValueLimits, check_between
from aegis_replication.state_machine.message import Footprint, Message, Span, prefix_end

DOUBTED_MAX: Final = 100
JoinedRow: TypeAlias = tuple[bytes, bytes, bytes | None, int]
"""The key of an entry, and the key, value and version of its record. An absent record has None and 0."""


class Joined(_Result, frozen=True):
    """A page of entries with their records, and the value of a status key. `cursor` is that of a Page."""

    status: bytes | None
    rows: list[JoinedRow]
    cursor: bytes | None
    omitted: int = 0
    revision: int = 0


class Join(Message, frozen=True, tag=80):
    """Read `status_key`, a page of `entries`, and their records, which begin with `prefix`. Result: Joined.

    An entry is omitted if neither it nor its record is newer than the revision `checked`, unless it is `doubted`.
    """

    status_key: bytes
    prefix: bytes
    entries: Range | ReverseRange
    checked: int = 0
    doubted: tuple[bytes, ...] = ()

    result = Joined

    @property
    def is_point(self) -> bool:
        """Whether the range of the entries is a single key."""
        return self.entries.end == self.entries.start + b"\0"

    def footprint(self) -> Footprint:
        """Return the status key, the entries and the whole collection, as read."""
        spans = (self.entries.start, self.entries.end), (self.prefix, prefix_end(self.prefix))
        return Footprint(read=(self.status_key,), scanned=spans)

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the sizes of the prefix, the page and `doubted`."""
        limits.check(self.prefix)
        self.entries.validate(limits)
        check_between("doubted entries", len(self.doubted), 0, DOUBTED_MAX)


class RangeWithRevision(Message, frozen=True, tag=81):
    """Answer `query`. Result: the Page, and the machine's revision."""

    query: Range | ReverseRange

    result = tuple[Page, int]

    def footprint(self) -> Footprint:
        """Return the footprint of the query."""
        return self.query.footprint()

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the query."""
        self.query.validate(limits)


class GetIfUnchanged(Message, frozen=True, tag=82):
    """Read `keys` if `span` still has the `count` items that it had at `revision`. Result: that of GetMany, or None.

    If `is_strict`, the result is also None unless the machine can tell that no other key was in `span` meanwhile.
    """

    keys: tuple[bytes, ...]
    span: Span
    count: int
    revision: int
    is_strict: bool

    result = tuple[Item | None, ...] | None

    def footprint(self) -> Footprint:
        """Return the keys and the range, as read."""
        return Footprint(read=self.keys, scanned=(self.span,))

    def validate(self, limits: KeyValueLimits) -> None:
        """Check the numbers."""
        GetMany(self.keys).validate(limits)
        check_between("count", self.count, 0, KEYS_PER_REPLY_MAX)
        check_between("revision", self.revision, 0, REVISION_HIGHEST)


class ItemsWithTerm(_Result, frozen=True):
    """The result of a GetMany, and the term in which its replica leads; 0 if it doesn't. The replica sets the term."""

    items: list[Item | None]
    term: int = 0


class GetWithTerm(GetMany, frozen=True, tag=83):
    """Read like GetMany. Result: ItemsWithTerm."""

    result = ItemsWithTerm  # type: ignore[assignment]


LookupQuery: TypeAlias = Join | RangeWithRevision | GetIfUnchanged | GetWithTerm
