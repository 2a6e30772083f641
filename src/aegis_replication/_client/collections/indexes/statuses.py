"""Which status key of an index a call reads, and what follows from its value."""

import asyncio
from collections.abc import Iterable
from typing import Final

from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.maintenance import repair_in_background
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import SEALED, Indexed

REGISTRATION_WAIT_SECONDS: Final = 1.0
_POLL_SECONDS: Final = 0.005


def status_key_beside(indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes]) -> bytes:
    """Return a status key in the shard of one of `keys` if possible, so that their commit needs no further shard."""
    client, known = indexes.client, index.known
    if client._routes.map is None or client._key_router is None:
        return index.status_keys[0]
    layout = client._key_router.layout
    if known.copies[0] is not layout:
        known.copies = layout, {layout.id_of(key): key for key in index.status_keys}
    for key in keys:
        if copy := known.copies[1].get(layout.id_of(key)):
            return copy
    chosen: bytes = client._random.choice(index.status_keys)
    return chosen


def learn_status(indexes: IndexSet, index: StoredIndex, status: KeyValue | None) -> None:
    """Remember a status that was read, and start a repair if the index needs one."""
    index.known.learn(status.value if status else None)
    if status is not None and index.known.state != SEALED:
        repair_in_background(indexes, index)


async def await_registration(indexes: IndexSet, index: StoredIndex, timeout: float | None) -> None:
    """Start to register a built index that an earlier release has left, and wait briefly for the first attempt.

    A small collection is thus protected from its first use on, even if the program doesn't call `build_indexes`.
    """
    known = index.known
    if known.wait_until is None:
        known.wait_until = loop_time() + REGISTRATION_WAIT_SECONDS
    until = min(known.wait_until, loop_time() + indexes.client._seconds(timeout) / 2)
    repair_in_background(indexes, index)
    while not known.repair_at and loop_time() < until:
        await asyncio.sleep(_POLL_SECONDS)
        repair_in_background(indexes, index)  # that of another index may have been running


def maintained(indexes: IndexSet, key: bytes) -> Indexed | None:
    """Return the operation that keeps a write of `key` from being marked, if the cluster is known to take it."""
    for index in indexes.declared:
        if index.known.state:
            return Indexed(key, len(indexes.schema.prefix), indexes.names)
    return None
