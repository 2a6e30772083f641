"""Checks the changes that a watcher has seen against the writes that clients have made.

Every put writes a value of its own, so each change names the put that caused it and the put that it replaces.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, TypeAlias

import msgspec

from aegis_replication._tools.verify.history import Outcome


class Write(msgspec.Struct, gc=False):
    """A put, or a delete if `value` is None. Times are readings of the machine's monotonic clock."""

    key: str
    value: str | None
    called_ns: int
    has_ttl: bool = False
    outcome: Outcome = "unknown"
    returned_ns: int = 0
    version: int = 0  # if acknowledged: the version that was written or deleted


class Started(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A watch with `initial=True` has started between two times. The watcher has discarded its earlier keys."""

    called_ns: int
    returned_ns: int
    cursor: str


class Seen(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A delivered change. `is_initial` means that the watch wasn't synced before."""

    kind: Literal["put", "delete", "expire"]
    key: str
    value: str | None
    previous: str | None
    version: int
    revision: int
    is_initial: bool = False
    cursor: str = ""


class Dropped(msgspec.Struct, frozen=True, gc=False, tag=True):
    """A watch has raised Compacted."""

    floor: int


WatchEvent: TypeAlias = Started | Seen | Dropped


def find_violations(writes: Sequence[Write], events: Sequence[WatchEvent], *, is_sharded: bool) -> list[str]:
    """Return what is wrong with the events of one watcher. Tracking must have begun before the first write."""
    puts: dict[str | None, Write] = {each.value: each for each in writes if each.value is not None}
    found = [
        "Compacted, although no change was trimmed" for each in events if isinstance(each, Dropped) and not each.floor
    ]
    watches: list[tuple[Started, list[Seen]]] = []
    for event in events:
        if isinstance(event, Started):
            watches.append((event, []))
        elif isinstance(event, Seen):
            watches[-1][1].append(event)
    for start, changes in watches:
        found += _unexplained_changes(puts, changes)
        found += _out_of_order_changes(changes, is_sharded)
        found += _missed_writes(writes, start, changes)
    return found


def _unexplained_changes(puts: Mapping[str | None, Write], changes: Sequence[Seen]) -> Iterator[str]:
    """Yield the changes that no write explains, or that don't continue from the watcher's value of their key."""
    values: dict[str, str | None] = {}
    for change in changes:
        key, held = change.key, values.get(change.key)
        if change.previous != held:
            yield f"gap or repeat: {key} changes from {change.previous!r}, and the watcher has {held!r}"
        values[key] = change.value
        if change.value is not None:
            put = puts.get(change.value)
            if put is None or put.key != key or put.outcome == "failed" or put.version not in (0, change.version):
                yield f"uncommitted change: {key} = {change.value!r} at version {change.version}; the write is {put}"
        elif change.kind == "expire" and not (change.previous in puts and puts[change.previous].has_ttl):
            yield f"wrong expiry: {key} = {change.previous!r} had no ttl"


def _out_of_order_changes(changes: Sequence[Seen], is_sharded: bool) -> Iterator[str]:
    """Yield the changes whose revision doesn't rise for their key or, without shards, falls at all."""
    revisions: dict[str, int] = {}
    last = 0
    for change in changes:
        if change.revision <= revisions.get(change.key, 0) or (change.revision < last and not is_sharded):
            yield f"wrong order: {change.key} changes at revision {change.revision}, after a later change"
        revisions[change.key] = last = change.revision


def _missed_writes(writes: Sequence[Write], start: Started, changes: Sequence[Seen]) -> Iterator[str]:
    """Yield the acknowledged writes that a watch has skipped, and the initial keys that were outdated."""
    initial = {each.key: each.version for each in changes if each.is_initial}
    newest = {each.key: each.version for each in changes if each.version}
    versions = {each.value: each.version for each in changes}
    shown = {(each.key, "put", each.version) for each in changes}
    shown |= {(each.key, "delete", versions.get(each.previous, 0)) for each in changes if each.kind == "delete"}
    for write in writes:
        key, kind = write.key, "delete" if write.value is None else "put"
        if not write.version:
            continue
        follows_listed = key in initial and write.version > initial[key] - (kind == "delete")
        if follows_listed and write.returned_ns < start.called_ns:
            yield f"stale initial key: {key} has version {initial[key]}, after a {kind} of version {write.version}"
        is_due = (follows_listed or write.called_ns > start.returned_ns) and write.version < newest.get(key, 0)
        if is_due and (key, kind, write.version) not in shown:
            yield f"missed change: the {kind} of version {write.version} of {key}"
