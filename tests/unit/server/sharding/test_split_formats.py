"""A leader with the disk store logs the totals of a split only in an entry format that has them."""

import pytest

import aegis_replication as aegis
from aegis_replication._core.sharding.shard_machine import CountedSplit, Split
from aegis_replication._core.sharding.splitter import Splitter
from aegis_replication.cluster import Cluster
from tests.support import variants


@variants.quick("3-Split")
@pytest.mark.parametrize(("format", "command"), [(3, Split), (4, CountedSplit)])
async def test_split_command_includes_totals_from_entry_format_4(format, command, monkeypatch, tmp_path):
    proposed, propose = [], Splitter._propose
    monkeypatch.setattr(Splitter, "_propose", lambda self, each: proposed.append(type(each)) or propose(self, each))
    async with aegis.LocalCluster(
        1, directory=tmp_path, shards=1, store="disk", format_highest=format, timeout=60
    ) as local:
        db = local.client()
        for number in range(20):
            await db.put(str(number), "value")

        await Cluster(db).split(await db.shard_of("0"))

        assert (proposed[0], await db.count()) == (command, 20)
