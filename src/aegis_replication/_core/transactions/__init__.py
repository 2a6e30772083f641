"""Two-phase commit across shards, without I/O. The client is the coordinator, and each shard a participant.

Reading order:

1. `commands`: Prepare, Commit, and the commands that resolve a transaction.
2. `coordinator`: the rounds of one attempt, which the client and the simulator both run.
3. `participant`, `intents`: the state machine of a shard, and its locks and commit records.
4. `resolution`: how the outcome reaches every participant, also after the client has died.
5. `lock_waits`, `reservations`: the queues in a leader's memory that provide fairness.
6. `message_sets`, `decision_keys`: what clients may send, and how to recognize a commit with external resources.
7. `engine_steps`: the same messages for a storage engine, whose participant is in `_core.engines`.
8. `atomic_commit`: an independent, public two-phase commit for a program's own resources.

Invariants:

- A transaction is committed if and only if its Commit was applied in the log of its primary shard.
- A prepared part keeps its locks until it is resolved, so it can still be applied with the same results.
- Every lock belongs to a prepared part, and an exclusive lock to only one.
- A write waits only for a reservation that is active and older.
- A command waits for a lock only while its transaction holds none in a higher shard, so there is no deadlock.
- Safety doesn't depend on anything in a leader's memory. Losing a queue costs at most a retry.
"""
