"""Sharding: the mapping of keys to Raft groups, request routing and replica placement.

Plain values and functions, without network, clock or disk. docs/reference/shard.md shows how to use them.
"""

from aegis_replication.shard.map import Route, Shard, ShardMap, Strategy
from aegis_replication.shard.planning import Move, NodeState, Site, place, plan

__all__ = ["Move", "NodeState", "Route", "Shard", "ShardMap", "Site", "Strategy", "place", "plan"]
