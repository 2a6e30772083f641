"""A program can save the state of its `Raft` with pickle."""

import pickle  # noqa: TID251
from random import Random

from aegis_replication.log import NOTHING, HardState, RecoveredGroup
from aegis_replication.raft import Raft, RaftConfig


def test_unpickled_raft_continues_apart_from_the_original():
    config, empty = RaftConfig("a", ["a"]), RecoveredGroup(HardState(), NOTHING, [])
    original = Raft(
        node="a", group=1, config=config, recovered=empty, bootstrap=config.configuration(), random=Random(1), now_ms=0
    )

    loaded = pickle.loads(pickle.dumps(original))
    for now_ms in range(0, 1000, 10):
        loaded.tick(now_ms)
        if write := loaded.take_output().write:
            loaded.on_persisted(write.number)

    assert loaded.is_leader
    assert loaded.log.committed > original.log.committed
