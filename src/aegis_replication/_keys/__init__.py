"""The key-value machine: the replicated state of a group that holds keys, and the handlers of its messages.

`state_machine` defines the messages. `_core.transactions` and `_core.sharding` extend the machine for shards.

Reading order:

1. `machine`: the handlers of commands and queries, and the machine's snapshots.
2. `write_set`, `reading`, `records`: a command's uncommitted writes, reads of several keys, and updates of fields.
3. `store`: the ordered store in memory. `storage` has the one on disk.
4. `coordination`: the history, leases and deadlines, which a group keeps from their first use.
5. `indexes`, `queues`: the little that the machine knows of these features, which are mostly client code.
6. `instances`: the stored state of users' classes, as bytes. `_classes` runs their methods.
7. `footprints`, `snapshot_formats`: the locks that a message needs, and the parts of a snapshot.

Invariants:

- A command that fails changes nothing. But before any command runs, the keys that it would use expire if they are due.
- All writes of a command get the same version, and versions only rise.
- An operation of a batch touches no key outside its footprint. A command that does, like Revoke, checks locks itself.
- Both stores give the same results, and the same bytes in a full snapshot.
- From entry format 9 on, nothing here needs a user's class, except to answer a query of it.
"""
