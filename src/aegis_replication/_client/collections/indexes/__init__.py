"""The secondary indexes of collections. docs/internals/why-it-is-safe.md has the argument for these invariants:

* Every record has its entries, or is marked in its shard. The nodes mark each write that doesn't maintain the index.
* An entry whose record is absent or doesn't match is stale. Readers ignore it, and writers may replace it.
* While the status keys keep one seal, no write bypasses the index. Without a seal, a call must read the marks.
* An entry never expires before its record. Cleanups remove the stale ones that are permanent.

Read the modules in this order:

1. The keys. `layout`: declarations, entries and status keys. `values`: the encoding of fields. `sources`: what the
   code needs from a client. `statuses`: which status key a call reads.
2. Writes. `writes`: a record with its entries, as one batch or in a transaction. `lifetimes`: their expiry.
3. Lookups. `queries` turns field values into a range, with `normalizers` and `mistakes`. `lookups` reads that range,
   through `lookup_reads` and `records`; `joins` has its short paths. `calls` connects it to the blocking API.
4. Marks. `registry`: the requests about them. `marked`: the protocol that accounts for marked records. `overlay` adds
   those to a page, and `uses` validates them at a commit, as `stale` does for the entries that were skipped.
5. Maintenance. `maintenance`: building, checking and dropping. `builds` takes one index through its states, `repairs`
   indexes its marked records, with `findings` and `doubts`, and `cleanup` removes stale entries.
6. Records that lack an indexed field: `defaults`, with `recorded_defaults` and `factories`.
"""
