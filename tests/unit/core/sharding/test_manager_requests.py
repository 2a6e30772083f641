"""Tests of when the manager decides, and of when it answers or refuses requests."""

from unittest.mock import patch

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import encode_admin
from aegis_replication._core.protocol.management import (
    Describe,
    EnableShards,
    Rebalance,
    SetNodeState,
    SetPolicy,
    encode_management,
)
from aegis_replication._core.replica.events import DiskSpaceChanged, Persisted, Received
from aegis_replication._core.sharding import manager, reconciliation
from aegis_replication.shard import Site
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.reports import Report
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab


@pytest.fixture
def cluster():
    return ShardedGroupLab(1, replication_factor=1)


@pytest.fixture
def without_shards():
    """One node that leads the catalog, and lacks the settings to create the shards."""
    with patch.object(ShardedGroupLab, "rest"):
        cluster = ShardedGroupLab(1)
    cluster.kill("n1")
    cluster.sharding = None
    cluster.start("n1")
    cluster.pass_time(400)
    return cluster


def submit(cluster, request):
    number = cluster.send(cluster.leader(), wire.MANAGE, 0, encode_management(request))
    cluster.run()
    return number


def test_change_is_answered_only_after_its_revision_is_durable(cluster):
    cluster.holds = lambda name, answer: type(answer) is Persisted
    number = submit(cluster, SetPolicy(auto_rebalance=False))
    cluster.pass_time(50)
    assert number not in cluster.replies

    for answer in cluster.held:
        cluster.cores["n1"].handle(answer)
    cluster.run()

    assert cluster.replies[number][0] == wire.OK
    assert not cluster.catalog.sharding.auto_rebalance


def test_request_beyond_the_limit_of_waiting_ones_is_refused(cluster, monkeypatch):
    monkeypatch.setattr(manager, "WAITING_MAX", 2)

    numbers = [cluster.send("n1", wire.MANAGE, 0, encode_management(Describe())) for _ in range(3)]
    cluster.run()

    assert [cluster.replies[number][0] for number in numbers] == [wire.OK, wire.OK, wire.CHANGE_REFUSED]


def test_only_describe_is_answered_while_a_due_revision_has_no_room():
    cluster = ShardedGroupLab(2, replication_factor=1)
    [follower] = cluster.cores.keys() - {cluster.leader()}
    cluster.kill(follower)
    cluster.sites[follower] = Site(host="elsewhere")  # which the catalog has to record
    cluster.start(follower)
    cluster.cores[follower].handle(DiskSpaceChanged(0, "the disk is full"))
    cluster.pass_time(400)

    described, changed = submit(cluster, Describe()), submit(cluster, SetPolicy(auto_rebalance=False))

    assert cluster.replies[described][0] == wire.OK
    assert f"free disk space on {follower}" in cluster.replies[changed][1][1]


@pytest.mark.parametrize("is_revised", [False, True])
def test_idle_manager_decides_early_only_if_a_node_reports_another_revision(is_revised):
    cluster = ShardedGroupLab(2, replication_factor=1)
    source, leader, _, report = next(each for each in reversed(cluster.sent) if type(each[3]) is Report)
    cluster.drops = lambda source, target, group, message: type(message) is Report
    submit(cluster, Describe())  # so that the next regular decision is a whole period away
    report = replace(report, revision=report.revision + is_revised, site=Site(host="elsewhere"))

    cluster.cores[leader].handle(Received(source, 0, report))
    cluster.pass_time(100)

    assert (cluster.catalog.nodes[source].site == report.site) == is_revised


def test_enable_shards_is_pending_until_the_first_catalog_exists(without_shards):
    status, detail = without_shards.ask("n1", wire.ADMIN, 0, encode_admin(EnableShards(Sharding())))

    assert (status, detail[0]) == (wire.CHANGE_REFUSED, "ChangePending")


def test_waiting_request_does_not_repeat_the_warning_about_missing_settings(without_shards):
    submit(without_shards, Describe())
    without_shards.pass_time(100)

    assert sum("has no shards yet" in str(change) for change in without_shards.changes) == 1


def test_dry_run_changes_nothing(cluster):
    before = cluster.catalog

    number = submit(cluster, Rebalance(is_dry_run=True))

    assert (cluster.replies[number][0], cluster.catalog) == (wire.OK, before)


def test_removal_is_pending_while_a_revision_is_uncommitted(cluster):
    cluster.holds = lambda name, answer: type(answer) is Persisted
    submit(cluster, SetPolicy(auto_rebalance=False))

    status, detail = cluster.ask("n1", wire.ADMIN, 0, encode_admin(Remove("n1")))

    assert (status, detail[0]) == (wire.CHANGE_REFUSED, "ChangePending")


def test_drained_node_hands_over_the_catalog():
    cluster = ShardedGroupLab(2, replication_factor=2)
    [follower] = cluster.cores.keys() - {cluster.leader()}

    submit(cluster, SetNodeState(cluster.leader(), "draining"))
    cluster.pass_time(400)

    assert cluster.leader() == follower


def test_report_from_another_directory_of_a_member_is_ignored():
    cluster = ShardedGroupLab(2, replication_factor=1)
    source, leader, _, report = next(each for each in reversed(cluster.sent) if type(each[3]) is Report)
    report, before = replace(report, incarnation=report.incarnation + 1, site=Site(host="elsewhere")), cluster.catalog

    cluster.cores[leader].handle(Received(source, 0, report))
    submit(cluster, Describe())

    assert cluster.catalog == before


def test_preferred_leader_keeps_its_shard():
    cluster = ShardedGroupLab(2, replication_factor=2)
    leader = cluster.raft(cluster.leader(SHARD))

    assert not reconciliation.transfer_to_preferred_leader(leader, cluster.catalog)
