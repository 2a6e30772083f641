"""The tutorial's last engine splits, and its change feed continues in both halves."""

import asyncio
import re
from types import ModuleType

import pytest

import aegis_replication as aegis
from aegis_replication._tools.engine_check import rules
from aegis_replication.testing import TIMEOUT_SECONDS, check_machine
from tests.support.projects import DOCS


@pytest.fixture(scope="module")
def page():
    module = ModuleType(__name__)
    for block in re.findall(r"```python\n(.*?)```", (DOCS / "builders/tutorial.md").read_text("utf-8"), re.DOTALL):
        if re.search(r"class (Shorten|\w*(?<!Durable)(?<!Bulk)Links)\(|def follow", block):
            exec(block, vars(module))
    return module


def test_engine_keeps_the_contract(page, monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)
    commands = [page.Shorten("a", "url"), page.Shorten("b", "url"), page.Forget("b")]
    queries = [*map(page.Resolve, "ab"), page.ChangesAfter(None)]

    check_machine(page.GrowingLiveLinks, commands, queries)


async def test_feed_delivers_each_change_once_across_a_split(page):
    sharding = aegis.Sharding("range", replication_factor=1)
    options = {"shards": sharding, "state_machine": page.GrowingLiveLinks, "timeout": TIMEOUT_SECONDS}
    async with aegis.LocalCluster(1, **options) as cluster, asyncio.TaskGroup() as group:
        db, live, late = cluster.client(), asyncio.Queue(), asyncio.Queue()
        [whole] = await db.shard_map()

        async def shorten(names):
            for name in names:
                await db.call(page.Shorten(name, "url"))

        await shorten("aw")
        _, cursor = await db.query(page.ChangesAfter(None), shard=whole)
        consumers = [group.create_task(page.follow(cluster.client(), whole, live.put_nowait, cursor))]
        await shorten("bx")
        await asyncio.gather(aegis.Cluster(db).split(whole.id, at="m"), shorten("cy"))
        await db.query_all(page.ChangesAfter(None))  # waits until both halves have pruned
        await shorten("dz")
        consumers.append(group.create_task(page.follow(db, whole, late.put_nowait, cursor)))

        for feed, consumer in zip((live, late), consumers):
            names = []
            while not {"d", "z"} <= {*names}:
                names.append((await feed.get())[2])
            consumer.cancel()
            assert sorted(names, key=lambda name: name >= "m") == [*"bcdxyz"]
