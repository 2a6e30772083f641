"""`Cluster`, the API for inspecting and managing the nodes and shards of a running cluster."""

from aegis_replication._core.protocol.management import (
    Describe,
    EnableShards,
    MergeShard,
    MoveReplica,
    Rebalance,
    SetNodeState,
    SetPolicy,
    ShardOverview,
    SplitShard,
)
from aegis_replication.cluster.cluster import Cluster
from aegis_replication.cluster.shard_changes import ShardChange
from aegis_replication.cluster.values import (
    ClusterChange,
    ClusterConfig,
    ClusterState,
    ClusterStats,
    NodeHealth,
    NodeInfo,
    NodeStatus,
)

__all__ = [
    "Cluster",
    "ClusterChange",
    "ClusterConfig",
    "ClusterState",
    "ClusterStats",
    "NodeHealth",
    "NodeInfo",
    "NodeStatus",
    "ShardChange",
    "ShardOverview",
    # the requests of `Client.manage`
    "Describe",
    "EnableShards",
    "SetNodeState",
    "MoveReplica",
    "SplitShard",
    "MergeShard",
    "Rebalance",
    "SetPolicy",
]
