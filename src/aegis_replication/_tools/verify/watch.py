"""The workload "watch": watchers in worker processes report each change, and now and then resume or start anew.

Every put writes a value of its own, so each change names the put that caused it and the put that it replaces.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._client.client import Client
from aegis_replication._core.coordination.feed import Change
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify.history import Outcome
from aegis_replication._tools.verify.register import PAUSE_SECONDS_MAX
from aegis_replication._tools.verify.workers import (
    WorkerPool,
    Workload,
    WorkloadSetup,
    emit_event,
    run_worker,
)
from aegis_replication.errors import Compacted, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

WATCHER_COUNT: Final = 3

_TTL_SECONDS_MAX: Final = 0.2
PREFIX: Final = "watched/"

_RESUME_CHANCE: Final = 0.01  # after each change
_RESTART_CHANCE: Final = 0.001
_RETRY_SECONDS: Final = 0.1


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


class WatchWorkload(Workload[WatchEvent]):
    """Clients put, delete and let expire a few keys, while watchers follow them and resume from their cursors."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        names = [f"watcher{number}" for number in range(1, WATCHER_COUNT + 1)]
        self.crew = WorkerPool(
            [self._make_worker(__name__, name, WatchEvent, _resume_cursor) for name in names], self._random
        )
        self._keys = [f"{PREFIX}{number}" for number in range(setup.keys)]
        self._writes: list[Write] = []
        self._value_sequence = count()

    async def run(self) -> None:
        """Write and disturb the watchers until the run ends."""
        async with asyncio.TaskGroup() as group:
            for number in range(self._setup.clients):
                group.create_task(self._keep_writing(Random(f"{self._setup.seed}/client {number}")))
            await super().run()

    async def check(self, seconds: float) -> None:
        """Write each key once more, and wait until all watchers have seen that."""
        last: set[str | None] = set()
        for key in self._keys:
            last.add(await wait_until(partial(self._put, key), seconds=seconds))
        late = await self.crew.wait_for(
            lambda events: last <= {each.value for each in events if isinstance(each, Seen)}, seconds
        )
        self._liveness_failures += [f"{name} hasn't seen the last writes after {seconds:.0f} s" for name in late]
        await self.crew.kill()

    def counts(self) -> dict[str, Any]:
        """Return the numbers of writes, of delivered changes, and of watches that raised Compacted."""
        kinds = [type(each) for worker in self.crew.workers for each in worker.events]
        unknown = sum(each.outcome == "unknown" for each in self._writes)
        return {
            "operations": len(self._writes),
            "unknown": unknown,
            "changes": kinds.count(Seen),
            "compacted": kinds.count(Dropped),
        }

    def _find_violations(self) -> list[str]:
        return [
            f"{worker.name}: {violation}"
            for worker in self.crew.workers
            for violation in find_violations(self._writes, worker.events, is_sharded=self._setup.is_sharded)
        ]

    async def _keep_writing(self, random: Random) -> None:
        """Write one key, or up to three in a batch, until the run ends."""
        while not self._setup.ended.is_set():
            keys = random.sample(self._keys, min(random.choice((1, 1, 2, 3)), len(self._keys)))
            ttl = random.uniform(0.001, _TTL_SECONDS_MAX) if random.random() < 0.2 else None
            await self._write([(key, random.random() < 0.8) for key in keys], ttl)
            await asyncio.sleep(random.uniform(0.0, PAUSE_SECONDS_MAX))

    async def _put(self, key: str) -> str | None:
        """Put a new value, and return it if the write was acknowledged."""
        (write,) = await self._write([(key, True)])
        return write.value if write.outcome == "ok" else None

    async def _write(self, changes: Sequence[tuple[str, bool]], ttl: float | None = None) -> list[Write]:
        """Put each key that is paired with True and delete the others, atomically. Return the recorded writes."""
        batch, called_ns = self._database.batch(), time.monotonic_ns()
        writes = [
            Write(key, str(next(self._value_sequence)) if puts else None, called_ns, bool(ttl)) for key, puts in changes
        ]
        self._writes += writes
        for write in writes:
            batch = batch.delete(write.key) if write.value is None else batch.put(write.key, write.value, ttl=ttl)
        try:
            done = await batch.commit()
        except OutcomeUnknown, SessionExpired:
            pass
        except Retryable, DeadlineExceeded:
            for write in writes:
                write.outcome = "failed"
        else:
            for write, version in zip(writes, done.results, strict=True):
                write.outcome, write.returned_ns, write.version = "ok", time.monotonic_ns(), version
        return writes


def _resume_cursor(events: list[WatchEvent]) -> str:
    """Return the cursor at which a restarted watcher resumes, or "" if it needs the initial keys."""
    return getattr(events[-1], "cursor", "") if events else ""


async def watch(database: Client, random: Random, cursor: str) -> None:
    """Watch the prefix from `cursor` on, or from the initial keys if `cursor` is empty."""
    while True:
        called_ns = time.monotonic_ns()
        try:
            async with database.watch(prefix=PREFIX, initial=not cursor, since=cursor or None) as changes:
                if not cursor:
                    emit_event(Started(called_ns, time.monotonic_ns(), cursor := changes.cursor))
                while random.random() > _RESUME_CHANCE:
                    is_initial, change = not changes.is_synced, await anext(changes)
                    cursor = random.choice((change.cursor, changes.cursor))
                    emit_event(_to_change_event(change, is_initial, cursor))
                    if random.random() < _RESTART_CHANCE:
                        cursor = ""
                        break
        except Compacted as error:
            emit_event(Dropped(error.floor))
            cursor = ""
        except Retryable:
            await asyncio.sleep(_RETRY_SECONDS)


def _to_change_event(change: Change, is_initial: bool, cursor: str) -> Seen:
    """Return the event for a change."""
    value, previous = (None if each is None else each.decode() for each in (change.value, change.previous))
    return Seen(change.kind, change.key.decode(), value, previous, change.version, change.revision, is_initial, cursor)


if __name__ == "__main__":
    run_worker(watch)
