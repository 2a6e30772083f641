"""Tests of `aegis shard enable`, and of the same request in the blocking API."""

import pytest

from aegis_replication import Sharding
from aegis_replication.cli import exit_codes
from aegis_replication.cluster import EnableShards
from tests.support import variants


def test_command_warns_and_changes_nothing_without_confirmation(aegis, served):
    served.put("order/1", "paid")

    dry, unconfirmed = aegis("shard", "enable", "--shards", "2", "--dry-run"), aegis("shard", "enable", "--shards", "2")

    assert (dry.code, unconfirmed.code) == (exit_codes.OK, exit_codes.USAGE)
    assert "would get 2 hash shards; nothing was changed" in dry.err
    assert "add --yes" in unconfirmed.err
    assert all("can't be undone" in ran.err for ran in (dry, unconfirmed))
    assert "aegis shard enable" in aegis("shard", "map").err


@pytest.mark.long
def test_command_shards_the_cluster_and_can_be_repeated(aegis, served):
    served.put("order/1", "paid")

    first = aegis("shard", "enable", "--shards", "2", "--yes", "-o", "json")
    again, other = aegis("shard", "enable", "2"), aegis("shard", "enable", "3", "--yes")

    assert (len(first.json["shards"]), served.get("order/1").value) == (2, b"paid")
    assert (again.code, other.code) == (exit_codes.OK, exit_codes.CONFLICT)
    assert "was already sharded" in again.err
    assert "began with 2 hash shards" in other.err


@pytest.mark.long
def test_repeated_command_says_that_it_keeps_the_replication_factor(aegis, served):
    first, same, other = (aegis("shard", "enable", "1", "--yes", "--replication-factor", factor) for factor in "115")

    assert "factor stays" not in first.err + same.err
    assert "the replication factor stays 1: change it with `aegis shard policy`" in other.err


@pytest.mark.long
def test_blocking_client_enables_shards(served):
    served.put("order/1", "paid")

    overview = served.manage(EnableShards(Sharding(strategy="range")))

    assert (overview.sharding.strategy, served.shard_of("order/1"), served.count()) == ("range", 2, 1)


@variants.quick("hash")
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_command_defaults_to_an_automatic_number_of_shards(aegis, served, strategy):
    ran = aegis("shard", "enable", "--strategy", strategy, "--yes", "-o", "json")

    assert (ran.json["sharding"]["strategy"], ran.json["sharding"]["auto"]) == (strategy, True)
    assert len(ran.json["shards"]) == 1


@pytest.mark.long
def test_policy_command_opts_in_to_an_automatic_number_of_shards(aegis, served):
    served.manage(EnableShards(Sharding(shard_count=1, adaptive=False)))

    before = aegis("shard", "policy", "-o", "json").json
    after = aegis("shard", "policy", "--auto", "on", "--busy-requests", "50", "-o", "json").json

    assert (before["auto"], before["adaptive"]) == (False, False)
    assert (after["auto"], after["adaptive"], after["busy_requests"]) == (True, True, 50)
