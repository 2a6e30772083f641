"""A recovery of shards whose surviving catalog is older than a split."""

from random import Random

import pytest
from msgspec.structs import replace

import aegis_replication as aegis
from aegis_replication._base.ids import CATALOG_GROUP
from aegis_replication._server.offline import recovering_shards
from aegis_replication._server.offline.survivors import read_directory
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ChangeRefused
from aegis_replication.storage.inspection import Inspection
from tests.support import virtual_time
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

pytestmark = pytest.mark.usefixtures("small_segments")


def test_recovery_loses_the_keys_of_an_unknown_split_only_if_they_are_abandoned(tmp_path, monkeypatch):
    async def run(*, splits):
        async with aegis.LocalCluster(3, shards=1, directory=tmp_path, seed=1, timeout=30.0) as cluster:
            db = cluster.client()
            for number in range(20):
                await db.put(f"key/{number}", "")
            await Cluster(db).wait_at_rest()
            for _ in range(splits):
                await Cluster(db).split(2)
                await Cluster(db).wait_at_rest()

    def read_with_older_catalog(inspection):
        directory = read_directory(inspection)
        directory.groups[CATALOG_GROUP] = older
        return replace(directory, pieces=lambda group, at: directory.pieces(group, at) if group else older_pieces)

    virtual_time.run(run(splits=0))
    with Inspection(tmp_path / "n3") as inspection:
        older = (before := read_directory(inspection)).groups[CATALOG_GROUP]
        older_pieces = [*before.pieces(CATALOG_GROUP, older.snapshot.id)]
    virtual_time.run(run(splits=2))  # the keys of the last split are still in the log
    confirmed = []
    monkeypatch.setattr(recovering_shards, "read_directory", read_with_older_catalog)
    options = {"now_ms": 1, "random": Random(1), "confirm": confirmed.append}

    with pytest.raises(ChangeRefused, match=r"catalog lacks a split of shard 2.*--abandon 2"):
        recovering_shards.recover_shards([tmp_path / "n3"], **options)
    recovering_shards.recover_shards([tmp_path / "n3"], abandon=[2], **options)

    [plan] = confirmed
    assert (plan.lost_splits, plan.groups[1].keys < 20) == ([2], True)
