"""Splits and merges of shards while a workload runs."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication.cluster import Cluster
from aegis_replication.errors import AegisError

_GAP_SECONDS: Final = 1.0
_PAGE_KEYS: Final = 100


async def keep_resharding(database: Client, random: Random) -> None:
    """Split or merge the shard of a random key, again and again. The number of shards stays near its minimum.

    A request that is refused, or interrupted by a fault, is not repeated.
    """
    cluster = Cluster(database)
    while True:
        await asyncio.sleep(random.uniform(0.0, 2 * _GAP_SECONDS))
        with suppress(AegisError):
            overview, page = (
                await cluster.shards(),
                await database.list(limit=_PAGE_KEYS, reverse=random.random() < 0.5),
            )
            key = random.choice([item.key for item in page.items] or [b"key"])
            shard = await database.shard_of(key)
            if len(overview.shards) > overview.sharding.shards_min + random.randrange(2):
                await cluster.merge(shard, wait=False)
            else:
                await cluster.split(shard, at=key, wait=False)
