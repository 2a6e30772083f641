"""Tests of the turns in which a node's storage engines split."""

import pytest

from aegis_replication._core.engines.shards.turns import (
    ORDER_TURN_MS,
    SPLIT_TURN_MS,
    Candidate,
    SplitTurn,
    assign_turns,
)


@pytest.fixture
def turns():
    return {shard: SplitTurn() for shard in range(2, 7)}


def admitted(turns, *, begun=(), blocked=(), now_ms=0.0):
    assign_turns(Candidate(shard, turn, shard in begun, shard in blocked, now_ms) for shard, turn in turns.items())
    return [shard for shard, turn in turns.items() if not turn.obstacle]


def test_only_one_order_may_begin_when_a_shared_obstacle_ends(turns):
    assert admitted(turns, blocked=turns) == admitted(turns) == [2]


def test_blocked_splits_keep_no_ready_one_waiting(turns):
    assert admitted(turns, begun={2}, blocked={2, 3}) == [2, 4]


@pytest.mark.parametrize(("begun", "turn_ms"), [((), ORDER_TURN_MS), ((2,), SPLIT_TURN_MS)])
def test_stuck_splits_keep_others_waiting_for_a_limited_time(turns, begun, turn_ms):
    assert admitted(turns, begun=begun) == admitted(turns, begun=begun, now_ms=turn_ms - 1) == [2]
    assert admitted(turns, begun=begun, now_ms=turn_ms) == [2, 3]
