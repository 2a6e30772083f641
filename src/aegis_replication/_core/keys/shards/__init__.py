"""The shards of keys: the steps that they add to those of `_core.sharding`.

Reading order:

1. `factory`, `replica`: the machine and the replica of a shard.
2. `splitter`, `preparation`: a split, and the backpressure that keeps a load from outrunning it.
3. `merger`, `merge_machine`: a merge, from the order to the takeover.
4. `announcements`: writes that bypass an index in another shard.

Invariants: those of `_core.sharding`.
"""
