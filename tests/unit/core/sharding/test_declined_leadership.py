"""A stopping node declines an offer of leadership by returning it."""

import pytest

from aegis_replication._core.consensus.messages import TimeoutNow
from aegis_replication._core.replica.events import LeavingSoon, Received
from tests.support import variants
from tests.support.sharded_engines import ShardedEngines


@variants.quick("0-True")
@pytest.mark.parametrize(("age", "is_returned"), [(0, True), (1, False)])
def test_a_stopping_node_returns_only_an_offer_of_the_current_term(age, is_returned):
    cluster = ShardedEngines()
    leader = cluster.leader()
    engine = next(engine for name, engine in cluster.engines.items() if name != leader)
    offer = TimeoutNow(engine.home.raft.term - age)
    engine.handle(LeavingSoon(frozenset()))

    engine.handle(Received(leader, 0, offer))

    assert ((leader, 0, offer) in engine.take_effects().messages) == is_returned
    assert engine.home.raft.role == "follower"
