"""A busy client continues while its shards split and merge. The nodes are real, and run in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication import Client, Index, LocalCluster
from aegis_replication.cluster import Cluster
from aegis_replication.shard.catalog import Sharding
from tests.support import virtual_time
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

KEYS = [b"key/%02d" % number for number in range(20)]


class Account(aegis.StateMachine):
    balance: int = 0

    @aegis.command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


@dataclass
class User:
    email: str


async def reshard(admin: Client, random: Random) -> None:
    """Split the shards at random keys, and merge random neighbours."""
    operator = Cluster(admin)
    for round, key in enumerate(random.sample(KEYS, 8)):
        await operator.split((await admin.shard_map()).shard_for_key(key).id, at=key)
        if round >= 2:
            shards = (await admin.shard_map()).shards
            first = random.randrange(len(shards) - 1)
            donor, receiver = random.sample(shards[first : first + 2], 2)
            await operator.merge(donor.id, into=receiver.id)


async def run_all_features(cluster: LocalCluster, directory: Path, seed: int) -> None:
    db, random, numbers = cluster.client(), Random(seed), count()
    await asyncio.gather(*(db.put(key, "0") for key in KEYS))
    users, jobs = db.collection("users/", User, indexes=[Index("email", unique=True)]), db.queue("jobs", int)
    await users.build_indexes()

    async def repeat(step: Callable[[], Awaitable[Any]], pause: float = 0.1) -> list[Any]:
        results = []
        while not resharding.done():
            results.append(await step())
            await asyncio.sleep(pause)
        return results

    async def transfer(tx: aegis.Transaction) -> None:
        source, target = random.sample(KEYS, 2)
        assert await tx.count(prefix="key/") == len(KEYS)
        await tx.increment(source, -1)
        await tx.increment(target, 1)

    async def total() -> int:
        async with db.snapshot(prefix="key/") as view:
            await asyncio.sleep(0.5)
            return sum([int(item.value) async for item in view.scan(page_size=7)])

    async def token() -> int:
        async with db.lock("lock") as held:
            return held.token

    async def clear() -> int:
        await asyncio.gather(*(db.put(b"temporary/" + key, "") for key in KEYS[:8]))
        return await db.delete_range(prefix="temporary/")

    async def work() -> bool:
        await jobs.put(number := next(numbers))
        job = await jobs.get()
        await job.ack()
        return job.value == number

    async def register() -> bool:
        await users.put(name := str(next(numbers)), User(name))
        return len((await users.find(email=name)).items) == 1

    async with db.watch(prefix="key/") as changes, db.mirror("key/") as mirror, db.lease(ttl=3) as lease:
        await asyncio.gather(*(db.put(b"leased/" + key, "", lease=lease) for key in KEYS))
        resharding = asyncio.create_task(reshard(cluster.client(), Random(seed)))
        _, sums, deposits, transfers, totals, tokens, _, cleared, worked, found, _ = await asyncio.gather(
            resharding,
            repeat(lambda: db.increment("counter", consistency="all")),
            repeat(lambda: db.instance(Account, "ada").deposit(1)),
            repeat(lambda: db.transact(transfer)),
            *map(repeat, (total, token, token, clear, work, register)),
            repeat(lambda: db.backup(directory / f"{next(numbers)}.backup"), 1.0),
        )

        values = dict.fromkeys(KEYS, b"0")
        for _ in range(2 * len(transfers)):
            change = await changes.get(timeout=10)
            assert change.previous == values[change.key], f"seed {seed}"
            values[change.key] = change.value
        assert await changes.get(timeout=5) is None
        assert values == dict(mirror) == {item.key: item.value async for item in db.scan(prefix="key/")}
        assert await db.count(prefix="leased/") == len(KEYS)

    assert (sums, deposits) == ([*range(1, len(sums) + 1)], [*range(1, len(deposits) + 1)])
    assert tokens == sorted(set(tokens))
    assert (set(totals), set(cleared), set(worked), set(found)) == ({0}, {8}, {True}, {True})
    assert await db.count(prefix="leased/") == 0


@pytest.mark.long
@pytest.mark.parametrize(("strategy", "seed"), [("hash", 1), ("range", 2)])
def test_all_features_keep_their_guarantees_during_merges(strategy: Any, seed: int, tmp_path: Path) -> None:
    async def main() -> None:
        shards = Sharding(strategy=strategy, shard_count=1)
        async with LocalCluster(3, machines=[Account], shards=shards, seed=seed, timeout=30) as cluster:
            async with asyncio.timeout(300):
                await run_all_features(cluster, tmp_path, seed)

    virtual_time.run(main())
