"""Compare the data directories of the stopped nodes of a cluster without shards."""

from collections.abc import Mapping
from pathlib import Path

from aegis_replication._base.ids import DATA_GROUP, NodeId
from aegis_replication._tools.demo.copies import ReplicaComparison, compare_groups


def compare_replicas(directories: Mapping[NodeId, Path]) -> ReplicaComparison:
    """Return the comparison of the only group's replicas."""
    return compare_groups(directories, {DATA_GROUP: directories.keys()})[DATA_GROUP]
