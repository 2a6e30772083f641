"""The replication logic. It takes events and returns effects, and uses no clock, socket, file, thread or `await`.

From the bottom up, `consensus` is Raft, `replica` joins it to a log and a machine, `groups` runs all replicas of a
node, and `sharding` places them by a catalog. None of those depends on what a machine stores. Each kind of machine has
its own package above them: `keys`, `engines` and `classes`. `assembly` chooses the kind of each group.
"""
