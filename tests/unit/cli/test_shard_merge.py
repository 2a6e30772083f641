"""Tests of `aegis shard merge`."""

import pytest

from aegis_replication import Sharding
from aegis_replication.cli import exit_codes

RANGES = pytest.mark.parametrize("served", [Sharding("range", replication_factor=1)], indirect=True)


@pytest.mark.long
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
    assert "keeps at least 2 shards; to allow fewer, run `aegis shard policy --auto on`" in ran.err


@pytest.mark.long
@RANGES
def test_merge_keeps_all_keys_and_can_be_repeated(aegis, served):
    served.batch().put("apple", "1").put("pear", "2").commit()
    aegis("shard", "split", "2", "--at", "m")

    first, again = aegis("shard", "merge", "3", "-o", "json"), aegis("shard", "merge", "3")

    assert ([row["id"] for row in first.json["shards"]], first.json["merges"]) == ([2], 1)
    assert "shard 3 has merged into shard 2" in first.err
    assert (again.code, "had already merged" in again.err) == (exit_codes.OK, True)
    assert (served.shard_of("pear"), served.count()) == (2, 2)


@pytest.mark.long
@RANGES
def test_repeating_a_merge_with_another_receiver_is_refused(aegis, served):
    aegis("shard", "split", "2", "--at", "g")
    aegis("shard", "split", "3", "--at", "m")
    aegis("shard", "merge", "3", "--into", "2")

    same, other = aegis("shard", "merge", "3", "--into", "2"), aegis("shard", "merge", "3", "--into", "4")

    assert same.code == exit_codes.OK
    assert (other.code, "shard 3 has merged into shard 2" in other.err) == (exit_codes.USAGE, True)
    assert "this cluster has 2 to 4, with gaps" in aegis("shard", "merge", "9").err
