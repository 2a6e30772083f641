"""All metrics of a node: name, kind, labels and meaning. See docs/reference/metrics.md. Names never change.

The meaning is that of etcd's metrics of the same name, where it has one (`etcd_server_*`, `etcd_disk_wal_fsync_*`).
"""

from typing import Final, Literal, NamedTuple

import msgspec

from aegis_replication._base.histogram import Histogram


class Metric(msgspec.Struct, frozen=True, gc=False):
    """A metric definition. Counters never decrease, buckets are fixed, and no label names a key or client."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    labels: tuple[str, ...]
    about: str

    @property
    def unit(self) -> str:
        """The unit from the name's suffix: "seconds", "bytes" or ""."""
        last = self.name.removesuffix("_total").rpartition("_")[2]
        return last if last in ("seconds", "bytes") else ""


class MetricSample(NamedTuple):
    """The current value of a metric. `labels` are in the order of the metric's label names."""

    name: str
    value: float | Histogram
    labels: tuple[str, ...] = ()


def _gauge(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"aegis_{name}", "gauge", labels, about)


def _counter(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"aegis_{name}_total", "counter", labels, about)


def _histogram(name: str, about: str, *labels: str) -> Metric:
    return Metric(f"aegis_{name}_seconds", "histogram", labels, about)


METRICS: Final = (
    _gauge("build_info", "always 1; what runs is in the labels", "version", "python"),
    _gauge("node_ready", "1 while /readyz says 200"),
    _gauge("objects", "CRDT objects on this node; absent until one is used"),
    _gauge("object_changes", "changes that they hold; equal on nodes that are level"),
    _histogram("loop_lag", "by how much the event loop was late for the node's timers"),
    _counter("loop_turns", "turns of the node"),
    _gauge("raft_term", "the replica's term", "group"),
    _gauge("raft_is_leader", "1 while this replica leads", "group"),
    _gauge("raft_has_leader", "1 while this replica knows a leader", "group"),
    _gauge("raft_is_voter", "1 while this node is a voter by the newest configuration that it knows", "group"),
    _gauge("raft_commit_index", "highest entry known to be committed", "group"),
    _gauge("raft_applied_index", "highest entry whose effect the state machine shows", "group"),
    _gauge("raft_log_last_index", "highest entry in this replica's log", "group"),
    _gauge("raft_log_memory_bytes", "entries of the log that are kept in memory", "group"),
    _gauge("raft_apply_lag_entries", "committed and not yet applied here", "group"),
    _gauge("raft_uncommitted_bytes", "commands taken and not yet committed; bounded by max_uncommitted_bytes", "group"),
    _gauge("raft_unapplied_bytes", "committed and not yet applied here; bounded by max_unapplied_bytes", "group"),
    _counter("raft_leader_changes", "how often the leader became another one, as far as this replica saw", "group"),
    _counter("raft_elections", "elections that this replica began", "group"),
    _counter("raft_proposals", "commands that this replica, as the leader, put into entries", "group"),
    _counter("raft_proposals_failed", "of these, those that came to nothing, or whose outcome is unknown", "group"),
    _counter(
        "raft_proposals_refused", "commands turned away before that: too many wait, disk full, another leads", "group"
    ),
    _histogram("raft_proposal_duration", "from an entry's place in the log to its effect, one for each entry", "group"),
    _counter("raft_messages_dropped", "messages of peers that made no sense", "group"),
    _gauge("state_differing_replicas", "replicas that hold another state than the others", "group"),
    _gauge("state_compared_index", "the entry after which this replica's state was compared last", "group"),
    _gauge("raft_peer_match_lag_entries", "entries not known to be on the peer's disk; leader only", "group", "peer"),
    _gauge("raft_peer_last_contact_seconds", "since the peer was last heard of; leader only", "group", "peer"),
    _gauge("watch_polls", "polls of watches that wait at this replica", "group"),
    _gauge("history_rows", "changes in the history", "group"),
    _gauge("history_size_bytes", "size of the history", "group"),
    _gauge("leases", "leases that have not ended", "group"),
    _gauge("expiry_lag_seconds", "how long the oldest key with a ttl is overdue; 0: none", "group"),
    _gauge("shard_copies", "voters of the shard that answer", "group"),
    _gauge("shard_missing_copies", "how many fewer those are than the replication factor", "group"),
    _gauge("shard_keys", "keys in the shard", "group"),
    _gauge("shard_size_bytes", "snapshot and log of one of its replicas", "group"),
    _gauge("shard_moving", "1 while a replica of the shard moves to another node", "group"),
    _gauge("shard_moves_planned", "moves of replicas and leaders that haven't begun yet"),
    _gauge("shard_moves_remaining_seconds", "estimate for all moves under way and planned"),
    _counter("shard_tx_commits", "commits over shards that this node has answered as their anchor", "group"),
    _counter("shard_tx_conflicts", "votes against a commit: changed, locked, abandoned", "group", "reason"),
    _counter("shard_tx_lock_waits", "times that a request had to wait for a lock", "group"),
    _gauge("shard_tx_prepared", "transactions that hold locks", "group"),
    _gauge("shard_tx_records", "commits that not all their shards have confirmed", "group"),
    _gauge("shard_tx_oldest_lock_seconds", "for how long this node has seen the oldest lock; 0: none", "group"),
    _gauge("peer_connected", "1 while the peer can be reached", "peer"),
    _histogram("peer_round_trip", "round-trip time of a keepalive, measured every half second", "peer"),
    _gauge("peer_queued_bytes", "waiting for the peer's connection to take more", "peer"),
    _counter("peer_packets_sent", "packets handed to the peer's connection", "peer"),
    _counter("peer_packets_dropped", "packets dropped: unreachable, full, too_large", "peer", "reason"),
    _counter("peer_connections_closed", "calls of peers that were ended: refused, garbage, late", "reason"),
    _histogram("wal_fsync_duration", "flushes of the log"),
    _counter("wal_bytes", "bytes of entries written to the log"),
    _gauge("wal_segments", "segment files of the log"),
    _gauge("wal_flushes_aside", "1 while a helper process does the flushes, since they are slow"),
    _gauge("disk_full", "1 while writes are refused for lack of disk space"),
    _gauge("disk_live_bytes", "log records that are still needed, and snapshots"),
    _gauge("disk_allocated_bytes", "what the data directory takes"),
    _gauge("disk_free_bytes", "free for this process on the data directory's file system"),
    _gauge("disk_size_bytes", "size of that file system"),
    _gauge("snapshot_index", "the entry up to which the newest snapshot goes", "group"),
    _gauge("snapshot_size_bytes", "size of the newest snapshot since the start; 0 before the first", "group"),
    _histogram("snapshot_duration", "saving a snapshot, beside the work"),
    _counter("snapshot_failures", "snapshots that could not be saved"),
    _gauge("auth_users", "users that are defined; 0: everybody is admitted"),
    _counter("auth_failures", "requests refused: unauthenticated, denied", "reason"),
    _gauge("door_connections", "connections now", "door"),
    _counter("door_requests", "requests that came", "door"),
    _counter("door_connections_closed", "ended here: refused, surplus, garbage, late, stalled", "door", "reason"),
    _gauge("tls_expiry_timestamp_seconds", "when a certificate in use expires: node, authority", "certificate"),
    _gauge("tls_reload_failed", "1 while changed certificate files can't be used"),
    _gauge("tls_plain_connections", "accepted connections without TLS now: clients, peers", "door"),
    _counter("http_requests", "answers of the port for HTTP, by path and status", "path", "code"),
)
"""In the order of docs/reference/metrics.md."""
