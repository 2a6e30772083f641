"""Tests of `aegis shard merge`."""

import pytest

from aegis_replication import Sharding
from aegis_replication.cli import exit_codes

RANGES = pytest.mark.parametrize("served", [Sharding("range", replication_factor=1)], indirect=True)


@RANGES
def test_dry_run_names_the_receiver_and_other_shards_are_refused(aegis, served):
    aegis("shard", "split", "2", "--at", "m")

    dry = aegis("shard", "merge", "3", "--dry-run")
    unknown, distant, negative = (
        aegis("shard", "merge", *words) for words in (["9"], ["3", "--into=9"], ["3", "--into=-1"])
    )

    assert "shard 3 would merge into shard 2; nothing was changed" in dry.err
    assert {unknown.code, distant.code, negative.code} == {exit_codes.USAGE}
    assert "not a neighbour of shard 3: choose shard 2" in distant.err
    assert aegis("shard", "map", "-o", "json").json["merging"] == {}


@pytest.mark.parametrize("served", [2], indirect=True)
def test_cluster_keeps_its_minimum_number_of_shards(aegis, served):
    ran = aegis("shard", "merge", "3")

    assert ran.code == exit_codes.CONFLICT
    assert "keeps at least 2 shards" in ran.err
