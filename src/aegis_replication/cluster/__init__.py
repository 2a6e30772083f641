"""See and change the nodes and shards of a running cluster from a program: `Cluster`."""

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
from aegis_replication.management import ShardOverview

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
]
