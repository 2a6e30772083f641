"""Reads the records of a lookup in parts of a limited size. `get_many` would fetch all of them, however large they are.

Each function returns the items of the first `keys`: at least one, and as many as one reply of each shard holds.
"""

from functools import partial
from itertools import takewhile
from typing import Final

from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.collections.indexes.sources import LINEARIZABLE, IndexClient
from aegis_replication._client.rpc.groups import key_values
from aegis_replication._client.sharding.layouts import Layout
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication._client.transactions.attempt import Attempt, Found
from aegis_replication._client.transactions.transaction import Transaction, attempt_of
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, CheckRange, GetMany, KeyValue

FEW_KEYS: Final = 8  # so many are read in the ordinary way, which is a little faster
KEPT_BYTES_MAX: Final = 16 * 1024  # a transaction keeps only the version of a larger record

LOOKUP: Final = "a lookup"


async def read_first(client: IndexClient, keys: list[bytes], seconds: float) -> Found:
    """Return the items of the first `keys`, with a linearizable read."""
    if client._may_be_local(LINEARIZABLE):  # an embedded node needs no request
        query = GetMany(tuple(keys[:KEYS_PER_REPLY_MAX]))
        if body := await client._read_locally(query, keys, LINEARIZABLE, seconds):
            return key_values(keys, GetMany.decode_result(body))
    await move_to_loop()
    return await client._on_layout(partial(_ask_shards, keys), seconds, LOOKUP)


async def read_first_in(scope: Transaction | Snapshot, client: IndexClient, keys: list[bytes]) -> Found:
    """Return the items of the first `keys`, as `scope` sees them."""
    if len(keys) <= FEW_KEYS:
        return await scope.get_many(keys)
    if not isinstance(scope, Snapshot):
        return await _read_first_in_attempt(attempt_of(scope), client, keys)
    scope._has_keys((min(keys), max(keys) + b"\0"))  # raises for keys outside the snapshot
    return await scope._read(partial(_ask_shards, keys), [(key, key + b"\0") for key in keys])


async def _read_first_in_attempt(attempt: Attempt, client: IndexClient, keys: list[bytes]) -> Found:
    """Return the items of the first `keys`. The commit validates a large one as a range, so it needn't be kept."""
    attempt.require_open()
    unknown, large = attempt.unread(keys), dict[bytes, KeyValue]()

    async def fetch(layout: Layout, seconds: float) -> int:
        """Add the first of the unknown keys to the transaction's reads, and return their number."""
        found = await _ask_shards(unknown, layout, seconds)
        attempt.require_open()
        attempt.require_capacity(len(found))
        for key, item in zip(unknown, found, strict=False):
            if item is None or len(item.value) <= KEPT_BYTES_MAX:
                attempt.read.setdefault(key, item)
            else:
                shard, large[key] = layout.map.shard_for_key(key), item
                attempt.ranges.checks[CheckRange(shard.id, shard.generation, key, key + b"\0", 1, item.version)] = None
        return len(found)

    if unknown and (count := await client._on_layout(fetch, attempt.time_left(), LOOKUP)) < len(unknown):
        keys = keys[: keys.index(unknown[count])]
    return [large.get(key) or attempt.visible(key) for key in keys]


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
