"""Python reads the attributes of an object more slowly if 30 or more of them are outside slots."""

from aegis_replication._core.consensus import internal
from tests.support.sharded_group_lab import ShardedGroupLab


def test_busiest_objects_of_a_shard_have_fewer_than_30_attributes_outside_slots() -> None:
    groups = ShardedGroupLab(shards=2).cores["n1"]
    replica = groups.replicas[max(groups.replicas)]

    busiest = groups, replica, replica.raft, internal.state(replica.raft), replica.commands, replica.machine_services

    assert type(replica).__name__ == "ShardReplica"
    assert [type(each).__name__ for each in busiest if len(vars(each)) >= 30] == [], "give some of them slots"
