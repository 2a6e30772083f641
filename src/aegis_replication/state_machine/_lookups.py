"""The queries that let an index lookup or a transaction make several reads with one confirmation by a majority.

docs/internals/why-it-is-safe.md describes how clients use them.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, Final, TypeAlias

from aegis_replication.state_machine._coordination.state import TrackedState
from aegis_replication.state_machine._reading import OMITTED_BYTES_MAX, Readable, read_many, summarize_range
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    REPLY_BYTES_MAX,
    GetMany,
    Item,
    Page,
    Range,
    ReverseRange,
    Summarize,
    _Result,
)
from aegis_replication.state_machine.limits import REVISION_HIGHEST, KeyValueLimits, check_between
from aegis_replication.state_machine.message import Footprint, Message, Span, contains, prefix_end
from aegis_replication.state_machine.store import Stored

DOUBTED_MAX: Final = 100
HISTORY_ROWS_EXAMINED: Final = 2_000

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


def join(store: Readable, revision: int, query: Join) -> Joined:
    """Answer `query` in a machine at `revision`. The page ends at REPLY_BYTES_MAX or OMITTED_BYTES_MAX."""
    get, prefix, checked, doubted = store.get, query.prefix, query.checked, set(query.doubted)
    entries, rows = _entries(store, query), list[JoinedRow]()
    key, size, omitted, omitted_bytes = b"", 0, 0, 0
    for key, entry in islice(entries, query.entries.limit):
        record = get(owner := prefix + entry[0][1:])
        if record is None:
            rows.append((key, owner, None, 0))
        elif record[1] <= checked and entry[1] <= checked and key not in doubted:
            omitted += 1
            if (omitted_bytes := omitted_bytes + len(key) + len(record[0])) >= OMITTED_BYTES_MAX:
                break
            continue
        else:
            rows.append((key, owner, record[0], record[1]))
            size += len(record[0])
        size += len(key) + len(owner)
        if size >= REPLY_BYTES_MAX:
            break
    cursor = None if next(entries, None) is None else key if type(query.entries) is ReverseRange else key + b"\0"
    status = get(query.status_key)
    return Joined(status[0] if status else None, rows, cursor, omitted, revision)


def record_keys(store: Readable, query: Join) -> Iterator[bytes]:
    """Yield the keys of the records that `query` may read, up to the limits of a reply. It needn't be valid."""
    size = 0
    for _, entry in islice(_entries(store, query), max(0, min(query.entries.limit, KEYS_PER_REPLY_MAX))):
        yield (key := query.prefix + entry[0][1:])
        if (size := size + len(key)) >= REPLY_BYTES_MAX:
            return


def get_if_unchanged(store: Readable, revision: int, tracked: TrackedState | None, query: GetIfUnchanged) -> Any:
    """Answer `query` in a machine at `revision`."""
    if revision != query.revision:
        now = summarize_range(store, Summarize(*query.span), query.count + 1)
        if now.cursor is not None or now.count != query.count or now.newest > query.revision:
            return None
        if query.is_strict and _may_have_changed(tracked, query.span, query.revision):
            return None
    return read_many(store, GetMany(query.keys))


def _entries(store: Readable, query: Join) -> Iterator[tuple[bytes, Stored]]:
    """Iterate over the range of the entries, without its limit."""
    asked = query.entries
    if query.is_point:  # a get is much cheaper than a scan
        return iter([(asked.start, entry)] if (entry := store.get(asked.start)) else [])
    if type(asked) is ReverseRange:
        return store.items(asked.start, asked.end, reverse=True)
    return store.items(asked.start, asked.end)


def _may_have_changed(tracked: TrackedState | None, span: Span, revision: int) -> bool:
    """Return False if the history shows that no key of `span` has changed after `revision`."""
    if tracked is None or revision < tracked.history.floor:
        return True
    rows = enumerate(tracked.history.rows.since(revision + 1))
    return any(number == HISTORY_ROWS_EXAMINED or contains(span, row[2]) for number, row in rows)
