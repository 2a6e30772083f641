"""Lookups on an index with marks: the marked records that match are added to the results from the entries."""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication._client.collections.indexes.findings import examine
from aegis_replication._client.collections.indexes.queries import Query
from aegis_replication._client.collections.indexes.sources import Keys
from aegis_replication._client.collections.pages import Entry
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, KeyValue
from aegis_replication.state_machine.message import contains

# A cursor between duplicates ends with this tag and a digest of the key of the record that holds their entry.
# The zeros keep the cursor's place in the order, for clients that take all of it for a position.
_HOLDER_TAG: Final = b"\0\0\xfeholder"
_DIGEST_BYTES: Final = 8


class Paging(NamedTuple):
    """The part of a range to read. Without a `limit`, all records are counted and none is kept."""

    limit: int | None = None
    cursor: bytes | None = None
    reverse: bool = False
    counted: set[bytes] | None = None  # if given, it receives the stored keys of the counted records


Matches: TypeAlias = tuple[list[Entry[Any, Any]], int, bytes | None]
"""The records, their number, and the next cursor."""


class Match(NamedTuple):
    """A marked record that matches a query, at its place in the order of the index."""

    position: bytes
    stored: KeyValue
    holder: bytes | None = None  # for a duplicate, the key of the record that has its unique entry


async def placed(query: Query, records: Iterable[KeyValue | None], source: Keys) -> list[Match]:
    """Return those of `records` that match `query`. A duplicate follows the record that has its unique entry."""
    index, matches = query.stored, dict[bytes, Match]()
    for each in filter(None, records):
        if (entry := index.entry_if_valid(each)) and contains(query.span, entry):
            matches[each.key] = Match(entry, each)
    if index.declared.unique and matches:
        findings = await examine(source, index, [matches[key].stored for key in sorted(matches)])
        for key, holder in findings.duplicates.items():
            entry, stored, _ = matches[key]
            matches[key] = Match(_duplicate_position(query, entry, key), stored, holder)
    return [*matches.values()]


def overlaid(query: Query, paging: Paging, found: Matches, marked: list[Match]) -> Matches:
    """Return `found` with those of the `marked` records that it lacks and that belong on its page."""
    (items, count, end), (limit, start, reverse, counted) = found, paging
    index, schema = query.stored, query.stored.schema
    if not limit:
        return items, count + sum(each.stored.key not in (counted or ()) for each in marked), None
    low, high = (end, start) if reverse else (start, end)
    keys = {schema.whole_key(each.key): each for each in items}
    rows = [(index.entry_of(key, each.value)[0], each, 0) for key, each in keys.items()]
    for position, stored, _ in marked:
        if stored.key not in keys and (low is None or low <= position) and (high is None or position < high):
            rows.append((position, schema.entry(stored), len(stored.value)))
    rows.sort(key=lambda row: row[0], reverse=reverse)
    items, added_bytes, last = [], 0, b""
    for position, entry, size in rows:
        if len(items) == limit or added_bytes >= REPLY_BYTES_MAX:
            end = last if reverse else last + b"\0"
            break
        items.append(entry)
        added_bytes, last = added_bytes + size, position
    if end and not reverse:
        following = min((each for each in marked if end <= each.position), key=lambda each: each.position, default=None)
        if following and following.holder is not None and index.stored_entry_of(following.stored) < end:
            end += _HOLDER_TAG + _digest(following.holder)
    elif (final := next((each for each in marked if each.position == end), None)) and final.holder is not None:
        shared = index.stored_entry_of(final.stored)
        # The tag raises a cursor, so it goes on the lowest one that has the same records below it.
        below = max([shared, *(each.position for each in marked if each.position < final.position)])
        end = below + b"\0" + _HOLDER_TAG + _digest(final.holder)
    return items, len(items), end


def split_cursor(cursor: bytes | None) -> tuple[bytes | None, bytes | None]:
    """Return the position of a cursor and, if that is between duplicates, the digest of their entry's holder."""
    if cursor and (tagged := cursor[:-_DIGEST_BYTES]).endswith(_HOLDER_TAG):
        return tagged.removesuffix(_HOLDER_TAG), cursor[-_DIGEST_BYTES:]
    return cursor, None


def entry_taken_over(query: Query, record: Entry[Any, Any], position: bytes, holder: bytes) -> bytes | None:
    """Return the entry of a `record` before `position` if it has moved there by replacing `holder`; otherwise None."""
    key = query.stored.schema.whole_key(record.key)
    entry, _ = query.stored.entry_of(key, record.value)
    return entry if _digest(key) != holder and position <= _duplicate_position(query, entry, key) else None


def _duplicate_position(query: Query, entry: bytes, key: bytes) -> bytes:
    """Return the position of the record at `key` while another record holds its unique `entry`."""
    return entry + b"\0" + key[len(query.stored.schema.prefix) :]


def _digest(key: bytes) -> bytes:
    """Return the bytes that stand for a record's key in a cursor."""
    return blake2b(key, digest_size=_DIGEST_BYTES).digest()
