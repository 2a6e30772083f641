"""Lookups on an index with marks: the marked records that match are added to the results from the entries."""

from collections.abc import Iterable
from typing import Any, NamedTuple, TypeAlias

from aegis_replication._client.collections.indexes.findings import examine
from aegis_replication._client.collections.indexes.queries import Query
from aegis_replication._client.collections.indexes.sources import Keys
from aegis_replication._client.collections.pages import Entry
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, KeyValue
from aegis_replication.state_machine.message import contains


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


async def placed(query: Query, records: Iterable[KeyValue | None], source: Keys) -> list[Match]:
    """Return those of `records` that match `query`. A duplicate follows the record that has its unique entry."""
    index, matches = query.stored, dict[bytes, Match]()
    for each in filter(None, records):
        if (entry := index.entry_if_valid(each)) and contains(query.span, entry):
            matches[each.key] = Match(entry, each)
    if index.declared.unique and matches:
        for key in (await examine(source, index, [matches[key].stored for key in sorted(matches)])).duplicates:
            entry, stored = matches[key]
            matches[key] = Match(entry + b"\0" + key[len(index.schema.prefix) :], stored)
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
    for position, stored in marked:
        if stored.key not in keys and (low is None or low <= position) and (high is None or position < high):
            rows.append((position, schema.entry(stored), len(stored.value)))
    rows.sort(key=lambda row: row[0], reverse=reverse)
    items, added_bytes, last = [], 0, b""
    for position, entry, size in rows:
        if len(items) == limit or added_bytes >= REPLY_BYTES_MAX:
            return items, len(items), last if reverse else last + b"\0"
        items.append(entry)
        added_bytes, last = added_bytes + size, position
    return items, len(items), end
