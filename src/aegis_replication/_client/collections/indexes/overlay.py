"""Lookups on an index with marks: the marked records that match are added to the results from the entries."""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, TypeAlias

from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.marked import MarkedRecords, Match
from aegis_replication._client.collections.indexes.queries import Query
from aegis_replication._client.collections.indexes.uses import IndexUse
from aegis_replication._client.collections.pages import Entry
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import IndexNotReady
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX


class Paging(NamedTuple):
    """The part of a range to read. Without a `limit`, all records are counted and none is kept."""

    limit: int | None = None
    cursor: bytes | None = None
    reverse: bool = False
    counted: set[bytes] | None = None  # if given, it receives the stored keys of the counted records


Matches: TypeAlias = tuple[list[Entry[Any, Any]], int, bytes | None]
"""The records, their number, and the next cursor."""


async def marked_meanwhile(
    query: Query, reads: LiveReads, collect: Callable[[], Awaitable[Matches]]
) -> tuple[Matches, list[Match]]:
    """Return the result of `collect`, and the matching records that were marked at any time while it ran."""
    records = MarkedRecords(query.stored, reads)
    while True:
        before = await records.marks()
        await records.require_few(before)
        found = await collect()
        marks = await records.marks(since=before.revisions)
        # After a split, a merge or the repair of a range, the marks of that time are unknown.
        if marks.span == before.span:
            return found, await records.placed(query.span, await records.within(query.span, marks))


async def marked_in_snapshot(query: Query, reads: LiveReads, view: Snapshot) -> list[Match]:
    """Return the matching records that were marked at the time of `view`."""
    records = MarkedRecords(query.stored, reads)
    marks = await records.marks(since=view._revisions())
    try:
        return await records.placed(query.span, await records.within(query.span, marks, view), view)
    except IndexNotReady as error:
        error.args = (f"{error}. Then take a new snapshot",)
        raise


async def marked_in_transaction(query: Query, use: IndexUse, tx: Transaction, *, has_marks: bool) -> list[Match]:
    """Return the matching records that are marked, or that `tx` has written past the index.

    Only the matches are read through `tx`: any other marked record can come to match only with a new mark or a new
    entry, and the commit notices both.
    """
    index, records = query.stored, use.records(tx)
    keys = {*tx._index_upkeep().bypassed(index.schema.prefix, index.name.encode())}
    if has_marks:
        keys.update(each.key for each in await records.within(query.span, await use.marks_for_lookup(tx)))
    use.spans[query.span] = keys & use.spans.get(query.span, keys)
    return await records.placed(query.span, await tx.get_many(sorted(keys)), tx) if keys else []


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
