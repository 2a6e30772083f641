"""Tests of transfers between the tenants of the sharded SQL example, while clients and nodes are killed."""

import asyncio
import sys
from collections import Counter
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from aegis_replication import connect
from aegis_replication.shard.catalog import Sharding
from tests.support import transferring_client
from tests.support.sql_engines import MORE_TABLES, Execute, sharded
from tests.support.transferring_client import TENANTS
from tests.support.waiting import HUNG_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("small_segments")]


@asynccontextmanager
async def doomed_client(url: str, acknowledged: list[str]):
    """Run a client that commits transfers before and after the block, and is then killed amid further ones."""
    words = sys.executable, "-m", transferring_client.__name__, url
    client = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE, cwd=Path(__file__).parents[2])

    async def more_transfers() -> None:
        for _ in range(40):
            line = await asyncio.wait_for(client.stdout.readline(), HUNG_SECONDS)
            assert line, "the client has failed"
            acknowledged.append(line.decode().strip())

    try:
        await more_transfers()
        yield
        await more_transfers()
    finally:
        if client.returncode is None:
            client.kill()
        acknowledged += (await client.communicate())[0].decode().split()


async def test_each_transfer_is_applied_once_in_both_shards_or_in_neither(cluster_of):
    options = "--state-machine", MORE_TABLES
    cluster, acknowledged = cluster_of(options=options, sharding=Sharding(shard_count=4)), []

    async def everywhere(sql: str) -> list:
        results = await sharded.atomically(db, [(shard.id, Execute(sql)) for shard in shards])
        return [value for result in results for (value,) in result.rows]

    cluster.start()
    async with connect(cluster.url, timeout=HUNG_SECONDS) as db:
        shards = await db.shard_map()  # waits for the bootstrap
        assert len(shards) == 4
        await everywhere("create table accounts (tenant primary key, balance check (balance >= 0))")
        await everywhere("create table ledger (name, change)")
        for tenant in TENANTS:
            await db.call(sharded.deposit(tenant, 100))

        for victims in ["n1"], ["n1", "n2", "n3"]:
            async with doomed_client(cluster.url, acknowledged):
                for name in victims:
                    cluster.nodes[name].kill()
                for name in victims:
                    cluster.nodes[name].start()
                assert sum(await everywhere("select balance from accounts")) == 100 * len(TENANTS)

        halves = Counter(await everywhere("select name from ledger"))
        assert {*halves.values()} == {2}
        assert halves.keys() >= {*acknowledged}
        assert sum(await everywhere("select balance from accounts")) == 100 * len(TENANTS)
