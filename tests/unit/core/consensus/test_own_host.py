"""Tests of `Raft` under a host like the guide's, which introduces no peers and gives ids as numbers."""

from random import Random

import pytest

from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from aegis_replication.raft import AddLearner, Demote, Raft, RaftConfig, Remove, Replace


def run(rafts: dict[int, Raft], second: int) -> Raft:
    """Run `rafts` for that second of virtual time, and return their leader."""
    for now_ms in range(1000 * second, 1000 * (second + 1), 10):
        for number, raft in rafts.items():
            raft.tick(now_ms)
            output = raft.take_output()
            if output.write:
                raft.on_persisted(output.write.number)
            for target, message in output.messages:
                if int(target) in rafts:
                    rafts[int(target)].step(number, message)
    (leader,) = (raft for raft in rafts.values() if raft.is_leader)
    return leader


@pytest.fixture
def rafts() -> dict[int, Raft]:
    """The voters 1 to 3, and node 4, which waits to be added."""
    made = {}
    for node in (1, 2, 3, 4):
        config, empty = RaftConfig(node, [1, 2, 3]), RecoveredGroup(HardState(), NOTHING, [])
        first = config.configuration() if node < 4 else None
        made[node] = Raft(
            node=node, group=1, config=config, recovered=empty, bootstrap=first, random=Random(node), now_ms=0
        )
        made[node].listen_to_all()
    return made


@pytest.mark.parametrize(("change", "voters"), [(Remove(3), "12"), (Demote(3), "12"), (Replace(3, 4), "124")])
def test_change_of_members_accepts_numbers(rafts, change, voters) -> None:
    run(rafts, 0).propose_change(change)

    assert run(rafts, 1).configuration.voters == tuple(voters)


def test_replica_follows_a_leader_that_was_added_while_it_was_down(rafts) -> None:
    running = {node: rafts[node] for node in (2, 3, 4)}
    run(running, 0).propose_change(AddLearner(4, promote=True))
    run(running, 1).transfer(4)
    run(running, 2)

    run(rafts, 3)

    assert rafts[1].leader == "4"
