"""A node's data on disk: one log for all its groups, snapshots, and the identity of its directory.

docs/internals/data-files.md describes the formats. All system calls go through `files`, which the simulator replaces.

Reading order:

1. `base`, `directory`, `memory`: the interface, and its implementations on disk and in memory.
2. `records`, `segments`, `wal`: the log's records and files, and appending to them.
3. `flush`, `flush_policy`, `flush_helper`: flushing inline or in a helper process.
4. `wal_opening`, `recovery`, `repair`: reading the log at startup, and telling a torn write from damage.
   `salvage` saves the intact part of a log that no peer can repair.
5. `live`, `recycling`, `preallocation`, `backlog`: bounding the log's size, and surviving a full disk.
6. `snapshot_format`, `snapshots`, `snapshot_writing`, `snapshot_receiving`, `backup_file`: snapshots and backups.
7. `_disk_store`: the rows of all groups in RocksDB, for data that doesn't fit in memory.

Invariants:

- After a crash, the log holds everything that was flushed, followed by a prefix of the writes that were in flight.
- Every record and snapshot piece has a checksum. Damage to flushed data is reported, never mistaken for the log's end.
- A failed flush is never retried: the log stays failed, because the disk's content is unknown.
- A snapshot gets its final name only when all of it is durable.
- A segment is reused only when no group needs its records, or durable copies of them exist.
"""
