"""The replicated state machines, and the sessions that deduplicate retries.

A replica runs a `SessionMachine` around either the key-value machine or a user's class.

Reading order:

1. `base`: the contract between a replica and a machine.
2. `sessions`: the deduplication of retried commands.
3. `message`, `commands`, `coordination`, `txn`: the commands and queries of keys.
4. `key_value`, `_write_set`: their handlers, and the uncommitted writes of a command.
5. `store`, `memory_store`: the ordered store that holds the keys. `storage` has the one on disk.
6. `_coordination`: the history, leases and deadlines, which a group keeps from their first use.
7. `_user`, `_instances`: replicated classes, as the group's machine or as instances next to its keys.

Invariants:

- The state and the results depend only on the log. The only clock is the timestamp of an entry.
- A command that fails changes nothing. But before any command runs, the keys that it would use expire if they are due.
- Limits are checked before a command is logged, never when it is applied, so they may differ between nodes.
- Both stores give the same results, and the same bytes in a full snapshot.
- Long commands, snapshots and restores run in bounded steps, so that heartbeats continue.
"""
