"""Which status key of an index a call reads, and what follows from its value."""

import asyncio
from collections.abc import Iterable
from typing import Final

from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.maintenance import repair_in_background, wait_for_repair
from aegis_replication._client.collections.indexes.sources import layout_of
from aegis_replication.state_machine.index_commands import MARKED, SEALED, Indexed, has_seal

REGISTRATION_WAIT_SECONDS: Final = 1.0


def status_key_beside(indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes]) -> bytes:
    """Return a status key in the shard of one of `keys` if possible, so that their commit needs no further shard."""
    known = index.known
    if (layout := layout_of(indexes.client.dispatcher)) is None:
        return index.status_keys[0]
    if known.copies[0] is not layout:
        known.copies = layout, {layout.id_of(key): key for key in index.status_keys}
    for key in keys:
        if copy := known.copies[1].get(layout.id_of(key)):
            return copy
    return indexes.client.dispatcher.random.choice(index.status_keys)


def learn_status(indexes: IndexSet, index: StoredIndex, status: bytes | None) -> None:
    """Remember the value of a status key, and start a repair if the index needs one."""
    index.known.learn(status)
    if status is not None and index.known.state != SEALED:
        repair_in_background(indexes, index)


async def await_registration(indexes: IndexSet, index: StoredIndex, timeout: float | None) -> None:
    """Start to register a built index that an earlier release has left, and wait briefly for the first attempt.

    A small collection is thus protected from its first use on, even if the program doesn't call `build_indexes`.
    """
    known = index.known
    if known.wait_until is None:
        known.wait_until = loop_time() + REGISTRATION_WAIT_SECONDS
    repair_in_background(indexes, index)
    if not known.repair_at:
        await wait_for_repair(indexes, index, min(known.wait_until, _halfway(indexes, timeout)))


async def await_repairs(indexes: IndexSet, timeout: float | None) -> None:
    """If an index is known to have marks that no repair has seen, repair all, for at most half of `timeout`."""

    async def repair(index: StoredIndex) -> None:
        """Wait for a repair that begins after the call."""
        await wait_for_repair(indexes, index, deadline)
        if not index.known.unrepairable:  # or such marks would cost each block a repair
            index.known.repair_at = min(index.known.repair_at, loop_time())
        repair_in_background(indexes, index)
        await wait_for_repair(indexes, index, deadline)

    if any(index.known.state == MARKED and not has_seal(index.known.value) for index in indexes.declared):
        deadline = _halfway(indexes, timeout)
        await asyncio.gather(*map(repair, indexes.declared))  # a bypassing write usually marks all of them


def _halfway(indexes: IndexSet, timeout: float | None) -> float:
    """Return the time at which half of a call's `timeout` has passed."""
    return loop_time() + indexes.client.dispatcher.seconds(timeout) / 2


def maintained(indexes: IndexSet, key: bytes) -> Indexed | None:
    """Return the operation that keeps a write of `key` from being marked, if the cluster is known to take it."""
    for index in indexes.declared:
        if index.known.state:
            return Indexed(key, len(indexes.schema.prefix), indexes.names)
    return None
