"""Reads the records of a lookup in parts of a limited size. `get_many` would fetch all of them, however large they are.

Each function returns the items of the first `keys`: at least one, and as many as one reply of each shard holds.
"""

from collections.abc import Sequence
from functools import partial
from itertools import takewhile
from typing import Final

from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication._client.collections.indexes.sources import LINEARIZABLE
from aegis_replication._client.collections.indexes.uses import IndexUpkeep
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._client.rpc.groups import key_values
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.attempt import Attempt, Found
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, CheckRange, GetMany, KeyValue

FEW_KEYS: Final = 8  # so many are read in the ordinary way, which is a little faster
KEPT_BYTES_MAX: Final = 16 * 1024  # a transaction keeps only the version of a larger record

LOOKUP: Final = "a lookup"


async def read_first(dispatcher: Dispatcher, keys: list[bytes], seconds: float) -> Found:
    """Return the items of the first `keys`, with a linearizable read."""
    if dispatcher.may_be_local(LINEARIZABLE):  # an embedded node needs no request
        query = GetMany(tuple(keys[:KEYS_PER_REPLY_MAX]))
        if body := await dispatcher.read_locally(query, keys, LINEARIZABLE, seconds):
            return key_values(keys, GetMany.decode_result(body))
    await move_to_loop()
    return await dispatcher.on_layout(partial(_ask_shards, keys), seconds, LOOKUP)


async def read_first_in(view: Snapshot, keys: list[bytes]) -> Found:
    """Return the items of the first `keys` in a snapshot."""
    if len(keys) <= FEW_KEYS:
        return await view.get_many(keys)
    view._has_keys((min(keys), max(keys) + b"\0"))  # raises for keys outside the snapshot
    return await view._read(partial(_ask_shards, keys), [(key, key + b"\0") for key in keys])


class AttemptRecords:
    """Reads the records of one lookup in a transaction. Each `read` must be followed at once by `settle`."""

    def __init__(self, attempt: Attempt, dispatcher: Dispatcher, index: StoredIndex) -> None:
        self._attempt, self._dispatcher, self._index = attempt, dispatcher, index
        self._stale = IndexUpkeep.of(attempt).stale
        self._fetched: dict[bytes, KeyValue | None] = {}  # by the last read, and not yet known to the attempt
        self._layout: Layout | None = None  # of the last read of many keys

    async def read(self, keys: list[bytes]) -> Found:
        """Return the items of the first `keys`, as the transaction sees them."""
        attempt, self._fetched = self._attempt, {}
        attempt.require_open()
        if unknown := attempt.unread(keys):
            if len(keys) <= FEW_KEYS:
                found = await attempt.peek(unknown)
            else:
                found = await self._dispatcher.on_layout(partial(self._fetch, unknown), attempt.time_left(), LOOKUP)
            attempt.require_open()
            if len(found) < len(unknown):
                keys = keys[: keys.index(unknown[len(found)])]
            items = dict(zip(unknown, found, strict=False))
            self._fetched = {key: items[key] for key in attempt.unread(keys)}  # another task may have used some
        return [self._fetched[key] if key in self._fetched else attempt.visible(key) for key in keys]

    async def _fetch(self, keys: list[bytes], layout: Layout, seconds: float) -> Found:
        """Return the items of the first `keys` in `layout`."""
        self._layout = layout
        return await _ask_shards(keys, layout, seconds)

    def settle(self, examined: Sequence[KeyValue], stale: Sequence[KeyValue]) -> None:
        """Make the commit validate the records of the `examined` entries, of which some were `stale`."""
        attempt, index, fetched, skipped = self._attempt, self._index, self._fetched, {each.key for each in stale}
        for entry in stale:
            if (key := index.owner_of(entry)) in fetched:
                self._stale.skip(index, entry, fetched[key])
        owners = [index.owner_of(each) for each in examined if each.key not in skipped]
        if not (matches := [item for key in owners if (item := fetched.get(key))]):
            return
        attempt.require_capacity(len(matches))
        for item in matches:
            if self._layout is None or len(item.value) <= KEPT_BYTES_MAX:
                attempt.read[item.key] = item
            else:  # the commit validates a large record as a range, so it needn't be kept
                shard, key = self._layout.map.shard_for_key(item.key), item.key
                attempt.ranges.checks[CheckRange(shard.id, shard.generation, key, key + b"\0", 1, item.version)] = None


async def _ask_shards(keys: list[bytes], layout: Layout, seconds: float) -> Found:
    """Send one request to each shard of `keys`, and return the items up to the first that no reply holds."""
    keys = keys[:KEYS_PER_REPLY_MAX]
    if len(layout.groups) == 1:
        group = layout.group_of(keys[0])
        return key_values(keys, await group.read(GetMany(tuple(keys)), LINEARIZABLE, seconds, LOOKUP))
    parts = layout.keys_by_shard(keys)
    queries = {shard: GetMany(tuple(part)) for shard, part in parts.items()}
    found: dict[bytes, KeyValue | None] = {}
    for shard, items in (await layout.read_each(queries, LINEARIZABLE, deadline_in(seconds), LOOKUP)).items():
        found.update(zip(parts[shard], key_values(parts[shard], items), strict=False))
    return [found[key] for key in takewhile(found.__contains__, keys)]
