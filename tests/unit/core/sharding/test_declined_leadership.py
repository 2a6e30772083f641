"""A stopping node declines an offer of leadership by returning it."""

import pytest

from aegis_replication._core.consensus.messages import TimeoutNow
from aegis_replication._core.replica.events import LeavingSoon, Received
from tests.support import variants
from tests.support.sharded_group_lab import ShardedGroupLab


@variants.quick("0-True")
@pytest.mark.parametrize(("age", "is_returned"), [(0, True), (1, False)])
def test_a_stopping_node_returns_only_an_offer_of_the_current_term(age, is_returned):
    cluster = ShardedGroupLab()
    leader = cluster.leader()
    core = next(core for name, core in cluster.cores.items() if name != leader)
    offer = TimeoutNow(core.home.raft.term - age)
    core.handle(LeavingSoon(frozenset()))

    core.handle(Received(leader, 0, offer))

    assert ((leader, 0, offer) in core.take_effects().messages) == is_returned
    assert core.home.raft.role == "follower"
