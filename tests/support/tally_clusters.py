"""Local clusters of the engines in `storage_engines`."""

import asyncio
from contextlib import asynccontextmanager

import aegis_replication as aegis
from tests.support.storage_engines import Add

SHORT_LOG = {"snapshot_threshold": 5, "trailing_entries": 1}


@asynccontextmanager
async def cluster_of(kind, controls, size=3, **options):
    """Run a cluster whose engines are `kind(controls)`. Held methods are released before it stops."""
    machine = aegis.PerReplica(lambda replica: kind(controls))
    timers = {"election_timeout": (60, 120), "heartbeat_interval": 10}
    async with aegis.LocalCluster(size, state_machine=machine, timeout=30, **timers | options) as cluster:
        try:
            yield cluster
        finally:
            controls.released.set()


async def until(is_reached):
    """Wait for an observed state. The deadline only detects a hang."""
    async with asyncio.timeout(30):
        while not is_reached():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


async def add(db, count, size=0, **options):
    """Send `count` commands, each in its own entry."""
    for _ in range(count):
        await db.call(Add(bytes(size)), **options)


async def follower_of(cluster):
    return min(cluster.nodes.keys() - {await cluster.wait_leader()})


async def all_applied(cluster):
    replicas = [node.replica() for node in cluster.nodes.values()]
    await until(lambda: min(each.applied for each in replicas) == max(each.raft.log.last_index for each in replicas))


def engine_of(node):
    return node.replica().machine.own.engine
