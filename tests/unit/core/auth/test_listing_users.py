"""Tests of the list of users while a change of them is pending."""

import msgspec
import pytest

from aegis_replication._core.auth.rules import CLUSTER_ADMIN, AccessRequest, Account, AddUser
from aegis_replication._core.consensus.membership import Membership
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Transfer
from tests.support.sharded_group_lab import ShardedGroupLab

LIST, ADD = AccessRequest(None, 1), AccessRequest(AddUser("root", Account((CLUSTER_ADMIN,), (bytes(32),))), 2)


@pytest.fixture
def cluster(monkeypatch):
    """A cluster whose catalog n1 leads."""
    monkeypatch.setattr(Membership, "check_access_support", lambda membership: None)  # these nodes announce no features
    cluster = ShardedGroupLab()
    cluster.admin(Transfer("n1"))
    cluster.rest()
    return cluster


def send(cluster, request):
    number = cluster.send("n1", wire.ACCESS, 0, msgspec.msgpack.encode(request))
    cluster.run()
    return number


def test_isolated_leader_lists_users_only_while_no_change_of_them_is_uncommitted(cluster):
    cluster.cut("n1", 0)
    assert cluster.replies[send(cluster, LIST)][0] == wire.OK

    assert send(cluster, ADD) not in cluster.replies
    listing = send(cluster, LIST)
    cluster.until(lambda: listing in cluster.replies)

    assert cluster.replies[listing][0] == wire.NOT_LEADER


def test_request_for_users_during_a_change_is_answered_at_its_commit_without_a_retry(cluster):
    cluster.send("n1", wire.ACCESS, 0, msgspec.msgpack.encode(ADD))

    listing = send(cluster, LIST)

    status, body = cluster.replies[listing]
    assert status == wire.OK
    assert "root" in str(body)
