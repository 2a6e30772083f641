"""A replica takes snapshots even if its queue of committed entries never runs empty."""

from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support.group_lab import GroupLab


def test_a_permanent_backlog_does_not_starve_snapshots() -> None:
    limits = ReplicaLimits(apply_commands=3, frame_commands=1)
    cluster = GroupLab(limits=limits, snapshot_threshold=20, trailing_entries=30)
    leader = cluster.elect()
    quick, slow = (name for name in cluster.names if name != leader)
    replica, digests = cluster.replica(slow), {}

    for turn in range(100):
        for number in range(4):
            cluster.put(leader, b"key", b"%d/%d" % (turn, number))
        for name in [leader, quick] * 5 + [slow]:
            cluster._carry_out(name, cluster.cores[name].take_effects())
        digests[replica.applied] = replica.machine.digest()
        assert replica.commands.unapplied or turn < 3

    assert replica.raft.log.first > replica.applied // 2
    meta, pieces = cluster.snapshots[slow]
    restored = SessionMachine(KeyValueMachine())
    restored.restore(pieces)
    assert restored.digest() == digests[meta.index]
