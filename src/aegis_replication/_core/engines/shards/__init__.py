"""The shards of storage engines and of other own machines: the steps that they add to those of `_core.sharding`.

Reading order:

1. `own_replica`, `batches`: the replica of a shard, and the division of a client's request among the shards.
2. `guard`, `readiness`, `turns`: when a split may begin. `early_copier` copies before that.
3. `machine`, `splitter`, `replica`, `requests`: a split, and the requests that may run meanwhile.
4. `recorded_pruning`: the pruning of an engine whose handlers run only on the leader.

Invariants: those of `_core.sharding`.
"""
