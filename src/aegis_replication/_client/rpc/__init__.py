"""Requests to one Raft group: connections, leader discovery, sessions and retries.

A call descends through `groups`, `writer`, `router` and `exchange` to a connection. Everything runs on one event loop.

Reading order:

1. `calls`: a pending call, and the error for each refusal or timeout.
2. `exchange`, `links`: the request multiplexer, with its request numbers, deadlines and connections.
3. `router`, `leadership`, `locators`, `timeouts`: finding the leader, retries, backoff and failover.
4. `writer`, `session`: deduplication of retried writes, and settling an unknown outcome.
5. `groups`, `levels`, `replicas`, `polls`: consistency levels, reads at followers, and long polls.
6. `routes`, `address_book`, `endpoints`, `tokens`: the shard map, addresses and authentication.

Invariants:

- A retried write keeps its session and sequence number, so the cluster applies it at most once.
- A write that fails with a Retryable error has had no effect. If it may have had one, it raises OutcomeUnknown.
- Every call ends by its deadline, however many nodes it tries.
- Reads at followers and long polls use their own connections, so they never queue behind writes.
- A client stays with the cluster that it reached first, even if another one takes over an address.
"""
