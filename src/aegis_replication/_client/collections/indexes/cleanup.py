"""The removal of stale index entries."""

from collections.abc import Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import AegisError, LimitExceeded, PermissionDenied
from aegis_replication.state_machine.commands import KeyValue

STEP_ENTRIES: Final = 500
WRITES_PER_SWEEP: Final = 64

STARTED: Final = WeakKeyDictionary[object, set[object]]()
"""The running and the denied cleanups of each client's Exchange. A forked child has a new one."""


async def find_stale(source: Any, index: StoredIndex, entries: Sequence[KeyValue]) -> list[bytes]:
    """Return the keys of those `entries` that are stale in `source`, a client or a transaction."""
    owners = await source.get_many([index.owner_of(entry) for entry in entries])
    return [entry.key for entry, owner in zip(entries, owners, strict=True) if index.is_stale(entry.key, owner)]


async def confirm_stale(client: Any, index: StoredIndex, suspects: list[bytes], *, remove: bool) -> int:
    """Return how many of the entries `suspects` are stale at one moment, and optionally remove those."""

    async def confirm(tx: Transaction) -> int:
        """Read the entries and their records again."""
        stale = await find_stale(tx, index, [entry for entry in await tx.get_many(suspects) if entry])
        for key in stale if remove else ():
            await tx.delete(key)
        return len(stale)

    try:
        return int(await client.transact(confirm)) if suspects else 0
    except LimitExceeded:
        if not (half := len(suspects) // 2):
            raise
    return sum([await confirm_stale(client, index, part, remove=remove) for part in (suspects[:half], suspects[half:])])


async def sweep(indexes: IndexSet) -> None:
    """Remove the stale entries in the next part of each index. All clients share the position."""
    client = indexes.client
    for index in indexes.declared:
        position = await client.get(index.sweep_key)
        page = await client.list(prefix=index.entries, cursor=position and position.value, limit=STEP_ENTRIES)
        await confirm_stale(client, index, await find_stale(client, index, page.items), remove=True)
        if page.cursor or position:
            await (client.put(index.sweep_key, page.cursor) if page.cursor else client.delete(index.sweep_key))


def clean_in_background(indexes: IndexSet, clean: partial[Coroutine[Any, Any, Any]]) -> None:
    """Start `clean`, unless the client runs it for this collection or was denied it. No result depends on it."""
    exchange, job = indexes.client._exchange, (indexes.root, clean.func)

    async def run() -> None:
        """Run the cleanup, and allow the next one."""
        try:
            await clean()
        except PermissionDenied:  # as for a read-only user; each further attempt would count as an auth failure
            return
        except AegisError:
            pass
        started.remove(job)

    if job not in (started := STARTED.setdefault(exchange, set())) and not exchange.is_closed:
        started.add(job)
        Context().run(exchange.spawn, run())  # outside the caller's transaction and lease
