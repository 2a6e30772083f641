"""A leader with the disk store logs the totals of a split only in an entry format that has them."""

import aegis_replication as aegis
from aegis_replication._core.sharding.shard_machine import CountedSplit
from aegis_replication._core.sharding.splitter import Splitter
from aegis_replication.cluster import Cluster


async def test_split_command_includes_the_totals_of_a_disk_store(monkeypatch, tmp_path):
    proposed, propose = [], Splitter._propose
    monkeypatch.setattr(Splitter, "_propose", lambda self, each: proposed.append(type(each)) or propose(self, each))
    async with aegis.LocalCluster(1, directory=tmp_path, shards=1, store="disk", timeout=60) as local:
        db = local.client()
        for number in range(20):
            await db.put(str(number), "value")

        await Cluster(db).split(await db.shard_of("0"))

        assert (proposed[0], await db.count()) == (CountedSplit, 20)
