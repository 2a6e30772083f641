"""The only member of a group is elected without an election timeout."""

from random import Random

import pytest

from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from tests.support.raft_replicas import replica, settle


def leads_at(raft: Raft, now_ms: float) -> bool:
    raft.tick(now_ms)
    settle(raft)
    return raft.is_leader


def test_only_member_leads_as_soon_as_its_vote_is_durable() -> None:
    raft = replica(voters="a")

    raft.tick(0.0)
    assert raft.role == "candidate"
    settle(raft)

    assert raft.is_leader


@pytest.mark.parametrize(("voters", "learners"), [("ab", ""), ("a", "b"), ("b", "")])
def test_replica_with_other_members_waits_for_its_election_timeout(voters: str, learners: str) -> None:
    raft = replica(voters=voters, learners=learners)

    assert raft.deadline_ms >= raft.config.election_timeout_min_ms


def test_only_member_leads_as_soon_as_its_state_is_loaded() -> None:
    raft = replica(voters="a")
    raft.wait_for_state()
    assert not leads_at(raft, 0.0)

    raft.resume_candidacy()

    assert leads_at(raft, 1.0)


def test_new_only_member_leads_as_soon_as_it_has_listened_for_an_earlier_cluster() -> None:
    raft = Raft(
        node="a",
        group=1,
        config=RaftConfig(node_id="a"),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=make_configuration("a"),
        random=Random(1),
        now_ms=0.0,
        founding=Bootstrap((), listens_until_ms=100.0),
    )

    assert [leads_at(raft, now_ms) for now_ms in (0.0, 99.0, 100.0)] == [False, False, True]
