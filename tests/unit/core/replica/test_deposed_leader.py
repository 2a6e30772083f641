"""Tests that a change which needs no entry is acknowledged only after a majority has confirmed the leader."""

from unittest.mock import Mock

import msgspec
import pytest

from aegis_replication._core.auth.rules import AccessRequest, RemoveAllUsers
from aegis_replication._core.consensus.changes import Promote, Remove
from aegis_replication._core.consensus.messages import AppendReply
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import WAITING_MAX, Members, SetLease, Transfer
from aegis_replication._core.protocol.management import Describe, Rebalance, SetNodeState
from aegis_replication.errors import IncompatibleVersion
from aegis_replication.log import Kind
from tests.support.sharded_group_lab import ShardedGroupLab

changes_in_effect = pytest.mark.parametrize(
    ("kind", "change"),
    [
        (wire.ADMIN, Remove("n4")),
        (wire.ADMIN, Promote("n2")),
        (wire.ADMIN, SetLease(is_on=False)),
        (wire.ADMIN, Transfer("n1")),
        (wire.MANAGE, SetNodeState("n2", "up")),
        (wire.ACCESS, AccessRequest(RemoveAllUsers(), 1)),
    ],
    ids=repr,
)


@pytest.fixture
def cluster():
    """Three nodes, of which n1 leads the catalog."""
    cluster = ShardedGroupLab()
    cluster.admin(Transfer("n1"))
    cluster.rest()
    return cluster


def send(cluster, kind, request):
    """Send a request to n1, and return its number. No time passes."""
    assert cluster.raft("n1", 0).is_leader
    number = cluster.send("n1", kind, 0, msgspec.msgpack.encode(request))
    cluster.run()
    return number


@pytest.mark.long
@changes_in_effect
def test_isolated_leader_does_not_acknowledge_a_change_that_seems_in_effect(cluster, kind, change):
    cluster.cut("n1", 0)

    number = send(cluster, kind, change)
    cluster.until(lambda: number in cluster.replies)

    assert cluster.replies[number][0] == (wire.UNKNOWN if kind == wire.ACCESS else wire.NOT_LEADER)


@pytest.mark.long
@changes_in_effect
def test_leader_with_a_majority_acknowledges_a_change_in_effect_without_an_entry(cluster, kind, change):
    last_index = cluster.raft("n1", 0).log.last_index

    number = send(cluster, kind, change)

    assert (cluster.replies[number][0], cluster.raft("n1", 0).log.last_index) == (wire.OK, last_index)


@pytest.mark.parametrize(("kind", "change"), [(wire.ADMIN, Remove("n4")), (wire.MANAGE, SetNodeState("n1", "up"))])
def test_sole_voter_acknowledges_a_change_in_effect_at_once(kind, change):
    cluster = ShardedGroupLab(nodes=1, replication_factor=1)

    assert cluster.replies[send(cluster, kind, change)][0] == wire.OK


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "query"), [(wire.ADMIN, Members()), (wire.MANAGE, Describe()), (wire.MANAGE, Rebalance(is_dry_run=True))]
)
def test_isolated_leader_answers_listings_and_dry_runs(cluster, kind, query):
    cluster.cut("n1", 0)

    assert cluster.replies[send(cluster, kind, query)][0] == wire.OK


@pytest.mark.long
@changes_in_effect
def test_isolated_leader_limits_the_changes_that_wait_for_confirmation(cluster, kind, change):
    cluster.cut("n1", 0)

    *waiting, last = (send(cluster, kind, change) for _ in range(WAITING_MAX + 1))

    assert cluster.replies.keys().isdisjoint(waiting)
    assert cluster.replies[last][1][0] == "ChangePending"


@pytest.mark.long
@pytest.mark.parametrize(("change", "status"), [(Promote("n2"), wire.NOT_LEADER), (SetLease(is_on=True), wire.UNKNOWN)])
def test_leader_that_cannot_apply_an_entry_keeps_running_and_answers_a_waiting_change(cluster, change, status):
    home = cluster.cores["n1"].home
    home.commands._apply_in_steps = lambda entry: iter(Mock(side_effect=IncompatibleVersion("unknown command")), None)
    home.raft.propose(Kind.COMMANDS, home.machine.join([]))
    cluster.drops = lambda source, target, group, message: (  # so that no reply confirms n1 before the commit
        group == 0 and isinstance(message, AppendReply) and message.matched < home.raft.log.last_index
    )

    number = send(cluster, wire.ADMIN, change)
    cluster.until(lambda: number in cluster.replies)

    assert home.halted
    assert cluster.replies[number][0] == status
