"""Print the statuses of a release's nodes as one line of statuses.jsonl.

    PYTHONPATH=RELEASE/src python tests/golden/make_statuses.py COMMIT [SHARDS] >> tests/golden/statuses.jsonl

With SHARDS, the cluster is sharded and has a CRDT object.
"""

import asyncio
import json
import sys

from aegis_replication import LocalCluster


async def main(release: str, shards: str = "") -> None:
    async with LocalCluster(3, **({"shards": int(shards)} if shards else {})) as cluster:
        db = cluster.client()
        await db.put("key", "value")
        if shards:
            await db.crdt("visits", "GCounter").increment()
        await asyncio.sleep(1)
        reports = [node.status() for node in cluster.nodes.values()]
    print(json.dumps({"release": release, "reports": reports}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
