"""A new sharded cluster warns of too few nodes only if it has peers, or its program chose the replication factor."""

import logging

import pytest

import aegis_replication as aegis
from aegis_replication.testing import TIMEOUT_SECONDS


@pytest.mark.parametrize(("nodes", "level"), [(1, logging.INFO), (2, logging.WARNING)])
async def test_unmet_default_factor_is_a_warning_only_with_peers(nodes, level, caplog):
    caplog.set_level(logging.INFO, "aegis")

    async with aegis.LocalCluster(nodes, shards=1, timeout=TIMEOUT_SECONDS) as cluster:
        overview = await aegis.Cluster(cluster.client()).shards()

    assert {record.levelno for record in caplog.records if "needs 3 nodes" in record.getMessage()} == {level}
    assert any("needs 3 nodes" in note for note in overview.notes)
