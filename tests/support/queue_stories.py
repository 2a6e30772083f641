"""Tests of queues on real nodes in virtual time. A test file imports both fixtures."""

import asyncio
import time
from types import SimpleNamespace

import pytest

from aegis_replication import LocalCluster
from aegis_replication.shard.catalog import Sharding
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ONE_GROUP = {"one group": {}}
RANGES = {"range": {"shards": Sharding("range", replication_factor=1)}}
LAYOUTS = ONE_GROUP | {"hash": {"shards": 2}}


@pytest.fixture(autouse=True)
def _virtual_wall_clock(monkeypatch):
    """Make the nodes' wall clock follow virtual time, years away from the client's."""
    clock = SimpleNamespace(time=lambda: 10**9 + now(), time_ns=lambda: int(clock.time() * 1e9))
    monkeypatch.setattr("aegis_replication._server.node.node.time", SimpleNamespace(**vars(time) | vars(clock)))


def story(size=1, layouts=ONE_GROUP):
    """Run a test with a cluster and its client, once for each of `layouts`."""

    async def main(test, options):
        async with LocalCluster(size, seed=1, **options) as cluster, asyncio.timeout(20_000):
            await (db := cluster.client()).count()
            await test(cluster, db)

    def decorate(test):
        @pytest.mark.parametrize("layout", layouts)
        def run_story(layout):
            run(main(test, layouts[layout]))

        return run_story

    return decorate


def now():
    return asyncio.get_running_loop().time()
