"""Watch a cluster from a program: who leads, who is down, what is wrong, and what to do about it.

python examples/watch_the_cluster.py                          a cluster of its own, one node of which is killed
python examples/watch_the_cluster.py aegis://127.0.0.1:7480   yours, until Ctrl-C
"""

import asyncio
import contextlib
import sys

import aegis_replication as aegis
from aegis_replication.cluster import Cluster, ClusterConfig, NodeStatus, ShardChange


async def watch(cluster: Cluster, *, until_down: str = "") -> None:
    for node in await cluster.nodes():
        print(f"{node.id}: {node.status}{', leads' if node.is_leader else ''}")
    async for change in cluster.changes():
        if isinstance(change, ShardChange):  # only in a sharded cluster
            print(f"shard {change.shard} {change.kind}: on {', '.join(change.copies)}")
            continue
        after = change.after
        print(f"{change.node} {change.kind}: {'gone' if after is None else after.status}")
        if after is not None:
            for what in after.health.lacks:
                print(f"  it lacks {what}" if "entries" in what else f"  {what}")
            if after.id == until_down and after.status is NodeStatus.DOWN:
                return


async def main() -> None:
    if len(sys.argv) > 1:
        async with aegis.connect(sys.argv[1]) as db:
            await watch(Cluster(db))
    async with aegis.LocalCluster(3) as local:
        cluster = Cluster(local.client(), ClusterConfig(heartbeat_interval=0.2, failure_timeout=1.0))
        leader = await cluster.transfer()
        victim = next(name for name in local.nodes if name != leader)
        asyncio.get_running_loop().call_later(1.0, lambda: asyncio.ensure_future(local.kill(victim)))
        await watch(cluster, until_down=victim)
        print("still", await cluster.state())


with contextlib.suppress(KeyboardInterrupt):  # Ctrl-C
    asyncio.run(main())
