"""Shards: which part of the keys belongs to which Raft group, whom to ask for a key, and where replicas should be.

Plain values and functions, without network, clock or disk. docs/shard.md shows how to use them.
"""

from aegis_replication.shard.map import Route, Shard, ShardMap, Strategy
from aegis_replication.shard.planning import Move, NodeState, Site, place, plan

__all__ = ["Move", "NodeState", "Route", "Shard", "ShardMap", "Site", "Strategy", "place", "plan"]
