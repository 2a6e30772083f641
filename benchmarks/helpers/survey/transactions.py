"""Transactions, beside the same writes as separate calls."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import NamedTuple

import aegis_replication as aegis
from helpers.survey import inputs
from helpers.survey.clusters import Cluster, cluster_of
from helpers.survey.rows import Pair, Subject, require_equal
from helpers.survey.shop import Shop

CALLERS = {"beside": "two calls", "sizes": (1, 16), "unit": "callers"}
NAMES = 16  # of the counters of each side


class Clusters(NamedTuple):
    """The clusters of this subject."""

    one_shard: Cluster
    four_shards: Cluster
    keys: Cluster


@contextmanager
def three_clusters() -> Iterator[Clusters]:
    """Yield two clusters of the shop, and one with keys on four shards."""
    with cluster_of(Shop) as one_shard, cluster_of(Shop, shards=4) as four_shards, cluster_of(shards=4) as keys:
        yield Clusters(one_shard, four_shards, keys)


subject = Subject("transactions", three_clusters)


async def _commit(db: aegis.Client, names: list[str]) -> None:
    """Add to counters in one transaction."""
    tx = await aegis.TransactionCoordinator(db).begin()
    for name in names:
        await tx.execute(Shop.add.request(name))
    await tx.commit()


async def _call_each(db: aegis.Client, names: list[str]) -> None:
    """Add to counters, one after the other."""
    for name in names:
        await db.machine(Shop).add(name)


def _two_commands(cluster: Cluster, callers: int, random: Random) -> Pair:
    ours, theirs = ([inputs.word(random) for _ in range(NAMES)] for _ in range(2))
    yield (
        cluster.concurrently(callers, lambda db: _commit(db, random.sample(ours, 2))),
        cluster.concurrently(callers, lambda db: _call_each(db, random.sample(theirs, 2))),
    )
    count = cluster.db.machine(Shop).count
    require_equal(sum(map(count, ours)), sum(map(count, theirs)))


@subject.row("A transaction of two commands, on one shard", **CALLERS)
def one_shard(clusters: Clusters, callers: int, random: Random) -> Pair:
    yield from _two_commands(clusters.one_shard, callers, random)


@subject.row("A transaction of two commands, on four shards", **CALLERS)
def four_shards(clusters: Clusters, callers: int, random: Random) -> Pair:
    yield from _two_commands(clusters.four_shards, callers, random)


@subject.row("A large transaction, on four shards", beside="concurrent calls", sizes=(20, 1000), unit="commands")
def large(clusters: Clusters, size: int, random: Random) -> Pair:
    cluster, ours, theirs = clusters.four_shards, *([inputs.word(random) for _ in range(size)] for _ in range(2))

    async def call_at_once() -> None:
        await asyncio.gather(*map(cluster.async_db.machine(Shop).add, theirs))

    yield (
        cluster.serves(lambda: cluster.runner.run(_commit(cluster.async_db, ours))),
        cluster.serves(lambda: cluster.runner.run(call_at_once())),
    )
    count = cluster.db.machine(Shop).count
    require_equal([*map(count, ours[:NAMES])], [*map(count, theirs[:NAMES])])


@subject.row("A transaction of two keys, on four shards", **CALLERS)
def keys(clusters: Clusters, callers: int, random: Random) -> Pair:
    cluster, ours, theirs = clusters.keys, inputs.word(random), inputs.word(random)

    async def commit(db: aegis.Client) -> None:
        async with db.transaction() as tx:
            for _ in range(2):
                await tx.put(ours + inputs.word(random), "value")

    async def put_each(db: aegis.Client) -> None:
        for _ in range(2):
            await db.put(theirs + inputs.word(random), "value")

    yield cluster.concurrently(callers, commit), cluster.concurrently(callers, put_each)
    require_equal(cluster.db.count(prefix=ours), cluster.db.count(prefix=theirs))
