"""The removal of stale index entries.

Whether an entry matches its record depends on the class that reads the record, and programs may differ in that. So
a cleanup removes an entry only if its record is absent, or has the entry that this class expects instead. Only
`check_indexes` removes the others.

Cleanups are started by lookups, for the entries that they skip, and by sweeps. Whatever can leave a stale entry
behind does a share of the sweeping: the write of a record that expires, and the repair of one that was changed.
So does each `build_indexes()`, for the collections that get neither.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from math import ceil
from typing import Any, Final
from weakref import WeakKeyDictionary, ref

from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.closing import CLOSE_SECONDS as CLOSE_SECONDS
from aegis_replication._client.closing import SWEEPS, Sweeps
from aegis_replication._client.closing import finish_sweeps as finish_sweeps
from aegis_replication._client.collections.indexes.doubts import has_fallback
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.recorded_defaults import make_others_check, needed_by_others
from aegis_replication._client.collections.indexes.sources import IndexClient, Keys, LiveReads
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.transactions.attempt import Found
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import AegisError, DiskFull, LimitExceeded, PermissionDenied
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, CompareAndSet, Increment, KeyValue, prefix_end

STEP_ENTRIES: Final = 500
WRITES_PER_STEP: Final = 64  # far fewer than a step visits, so that stale entries stay a small part of an index
OWN_STEPS_MAX: Final = 200  # per sweep, for the client's own writes
LEFT_STEPS_MAX: Final = 20  # per sweep, for other clients; few enough for a client that is about to close
BUILD_STEPS: Final = 2  # per `build_indexes()`, which programs call at each start
STEP_BYTES: Final = 1024 * 1024  # of records; if a step reads more, the client's next writes start no sweep

_Finder = Callable[[Keys, StoredIndex, Sequence[KeyValue]], Awaitable[list[bytes]]]


STARTED: Final = WeakKeyDictionary[Exchange, dict[object, "ref[asyncio.Task[None]]"]]()
"""The tasks of the running and of the denied cleanups of each client. A forked child has a new Exchange."""


class _MeteredReads(LiveReads):
    """Live reads that add up the sizes of the values that `get_many` returns."""

    size = 0

    async def get_many(self, keys: Sequence[bytes]) -> Found:
        """Read several keys."""
        found = await super().get_many(keys)
        self.size += sum(len(each.value) for each in found if each)
        return found


async def find_stale(source: Keys, index: StoredIndex, entries: Sequence[KeyValue]) -> list[bytes]:
    """Return the keys of those `entries` that are stale in `source`."""
    owners = await source.get_many([index.owner_of(entry) for entry in entries])
    return [entry.key for entry, owner in zip(entries, owners, strict=True) if index.is_stale(entry.key, owner)]


async def find_removable(source: Keys, index: StoredIndex, entries: Sequence[KeyValue]) -> list[bytes]:
    """Return the keys of those `entries` whose record is absent in `source`, or has another entry in their place."""
    owners = await source.get_many([index.owner_of(entry) for entry in entries])
    removable, moved = list[bytes](), list[tuple[KeyValue, bytes]]()
    for entry, owner in zip(entries, owners, strict=True):
        if owner is None:
            removable.append(entry.key)
        elif (proper := index.entry_if_valid(owner)) and proper != entry.key and not has_fallback(index, owner):
            moved.append((entry, proper))
    for (entry, _), held in zip(moved, await source.get_many([proper for _, proper in moved]), strict=True):
        if held and index.owner_of(held) == index.owner_of(entry):
            removable.append(entry.key)
    return removable


async def confirm_stale(
    client: IndexClient, index: StoredIndex, suspects: list[bytes], *, remove: bool, find: _Finder = find_stale
) -> int:
    """Return how many of the entries `suspects` are stale at one moment, and optionally remove those."""

    async def confirm(tx: Transaction, *, has_room: bool = True) -> int:
        """Read the entries and their records again. Without room, leave those whose removal needs a write."""
        stale = await find(tx, index, [entry for entry in await tx.get_many(suspects) if entry])
        if remove:
            if (needed := await needed_by_others(tx, index, await tx.get_many(stale))) and has_room:
                await make_others_check(tx, index)
            for key in stale:
                if has_room or key not in needed:
                    await tx.delete(key)
        return len(stale)

    try:
        return await client.transactions.transact(confirm) if suspects else 0
    except DiskFull:
        await client.transactions.transact(partial(confirm, has_room=False))
        raise
    except LimitExceeded:
        if not (half := len(suspects) // 2):
            raise
    parts = suspects[:half], suspects[half:]
    return sum([await confirm_stale(client, index, part, remove=remove, find=find) for part in parts])


async def _remove_among(client: IndexClient, index: StoredIndex, entries: Sequence[KeyValue]) -> None:
    """Remove those of `entries` that a cleanup may remove. Only these take part in a transaction."""
    suspects = await find_removable(reads := _MeteredReads(client), index, entries)
    if reads.size > STEP_BYTES:
        debts, prefix = _sweeps_of(client).debts, index.schema.prefix
        debts[prefix] = debts.get(prefix, 0) + reads.size - STEP_BYTES
    await confirm_stale(client, index, suspects, remove=True, find=find_removable)


async def remove_stale(client: IndexClient, index: StoredIndex, suspects: list[bytes]) -> None:
    """Remove those of the entries `suspects` that a cleanup may remove, one step at a time."""
    for first in range(0, len(suspects), STEP_ENTRIES):
        entries = await LiveReads(client).get_many(suspects[first : first + STEP_ENTRIES])
        await _remove_among(client, index, [each for each in entries if each])


def remove_stale_later(client: IndexClient, index: StoredIndex, suspects: list[bytes]) -> None:
    """Start `remove_stale` in the background. A closing client waits for it briefly."""
    finish_later(client, (index.base, remove_stale), partial(remove_stale, client, index, suspects))


def finish_later(client: IndexClient, job: object, run: Callable[[], Awaitable[Any]]) -> None:
    """Start `run` in the background, unless `job` is running or was denied. A closing client waits for it briefly."""
    if task := _start(client.dispatcher.exchange, job, run):
        _sweeps_of(client).tasks.add(task)


def clean_in_background(client: IndexClient, index: StoredIndex, clean: partial[Coroutine[Any, Any, Any]]) -> None:
    """Start `clean`, unless the client runs it for `index` or was denied it. No result depends on it."""
    _start(client.dispatcher.exchange, (index.base, clean.func), clean)


async def wait_for_cleanup(indexes: IndexSet, index: StoredIndex, function: object, deadline: float) -> None:
    """Wait until `deadline` for the end of a cleanup of `index` with `function`, if one is running."""
    started = STARTED.get(indexes.client.dispatcher.exchange, {}).get((index.base, function))
    if started and (task := started()):
        await asyncio.wait([task], timeout=deadline - loop_time())


async def run_shared(client: IndexClient, job: object, run: Callable[[], Awaitable[Any]], deadline: float) -> bool:
    """Start `run` in the background unless `job` is running, and return whether it has ended by `deadline`."""
    exchange = client.dispatcher.exchange
    _start(exchange, job, run)
    if not ((started := STARTED.get(exchange, {}).get(job)) and (task := started())):
        return False
    await asyncio.wait([task], timeout=deadline - loop_time())
    return task.done() and not task.cancelled()


def sweep_for_write(indexes: IndexSet, size: int) -> None:
    """Do the share of the sweeping for a write of `size` bytes: now and then, one step in each index.

    Chance decides, not a count, so that clients that write only once do their share too. After steps that have read
    large records, the client first writes twice as many bytes. An absent record costs nothing, so sweeps still keep up.
    """
    client, prefix = indexes.client, indexes.schema.prefix
    if (sweeps := SWEEPS.get(client.dispatcher.exchange)) and (debt := sweeps.debts.pop(prefix, 0)) > 0:
        sweeps.debts[prefix] = debt - max(size // 2, STEP_BYTES // WRITES_PER_STEP)
    elif not client.dispatcher.random.randrange(WRITES_PER_STEP):
        for index in indexes.declared:
            sweep_later(client, index, 1)


def sweep_later(client: IndexClient, index: StoredIndex, steps: int) -> None:
    """Sweep `steps` more steps of `index` in the background. A closing client waits for them briefly."""
    sweeps = _sweeps_of(client)
    sweeps.due[index.sweep_key] = min(sweeps.due.get(index.sweep_key, 0) + steps, OWN_STEPS_MAX)
    if task := _start(client.dispatcher.exchange, index.sweep_key, partial(_sweep_while_due, client, index, sweeps)):
        sweeps.tasks.add(task)


def _sweeps_of(client: IndexClient) -> Sweeps:
    """Return the sweeps of `client`."""
    return SWEEPS.setdefault(client.dispatcher.exchange, Sweeps())


async def sweep_for_repair(client: IndexClient, index: StoredIndex, added: int) -> None:
    """Do the share of the sweeping for a repair that has `added` entries, each of which may replace another."""
    rounds_up = client.dispatcher.random.randrange(WRITES_PER_STEP) < added % WRITES_PER_STEP
    if steps := added // WRITES_PER_STEP + rounds_up:
        for _ in range(ceil(steps / LEFT_STEPS_MAX) + 1):  # one more, since a sweep stops at the end of the index
            await _sweep(client, index, min(steps, LEFT_STEPS_MAX))


def _start(exchange: Exchange, job: object, clean: Callable[[], Awaitable[Any]]) -> asyncio.Task[None] | None:
    """Return a new task that runs `clean`; None if `job` is running or was denied, or the client is closed."""

    async def run() -> None:
        """Run the cleanup, and allow the next one."""
        try:
            await clean()
        except PermissionDenied:  # as for a read-only user; each further attempt would count as an auth failure
            return
        except AegisError:
            pass
        del started[job]

    if job in (started := STARTED.setdefault(exchange, {})) or exchange.is_closed:
        return None
    task: asyncio.Task[None] = Context().run(exchange.spawn, run())  # outside the caller's transaction and lease
    started[job] = ref(task)  # weak, because the task refers to the client
    return task


async def _sweep_while_due(client: IndexClient, index: StoredIndex, sweeps: Sweeps) -> None:
    """Sweep `index` until no step is due.

    The steps that became due during one sweep run concurrently in the next, so more writers get larger sweeps.
    """
    while due := sweeps.due.pop(index.sweep_key, 0):
        await _sweep(client, index, due)


async def _sweep(client: IndexClient, index: StoredIndex, steps: int) -> None:
    """Remove the stale entries in the next part of `index`, in `steps` concurrent steps."""
    entries = await _claim_entries(client, index, steps)
    parts = [entries[start : start + STEP_ENTRIES] for start in range(0, len(entries), STEP_ENTRIES)]
    removals = [_remove_among(client, index, part) for part in parts]
    for error in await asyncio.gather(*removals, return_exceptions=True):  # no step outlives the sweep
        if error is not None:
            raise error


async def _claim_entries(client: IndexClient, index: StoredIndex, steps: int) -> list[KeyValue]:
    """Return the entries for the next `steps` steps, and move the position that all clients share past them.

    If another client moves it first, return none, and leave the steps to the next sweep of any client.
    """
    left_key, reads = index.sweep_key + b"-left", LiveReads(client)
    position, counter = await reads.get_many([index.sweep_key, left_key])
    left = max(int(counter.value), 0) if counter else 0  # negative if two sweeps have taken the same steps
    wanted, entries = (steps + min(left, LEFT_STEPS_MAX)) * STEP_ENTRIES, list[KeyValue]()
    cursor: bytes | None = position.value if position else b""
    while cursor is not None and len(entries) < wanted:
        limit = min(wanted - len(entries), KEYS_PER_REPLY_MAX)
        page = await reads.list(start=index.entries, end=prefix_end(index.entries), cursor=cursor, limit=limit)
        entries += page.items
        cursor = page.cursor
    if cursor is None and not (left or (position and position.value)):  # the whole index: nothing to share
        return entries
    move = CompareAndSet(index.sweep_key, cursor or b"", None, position.version if position else 0)
    if not await client.dispatcher.write(move, None, None):
        await client.dispatcher.write(Increment(left_key, steps), None, None)
        return []
    if left:
        await client.dispatcher.write(Increment(left_key, -left), None, None)
    return entries
