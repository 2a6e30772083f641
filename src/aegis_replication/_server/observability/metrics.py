"""All metrics of a node: name, kind, labels and meaning. See docs/reference/metrics.md. Names never change.

The meaning is that of etcd's metrics of the same name, where it has one (`etcd_server_*`, `etcd_disk_wal_fsync_*`).
"""

from typing import Final, Literal, NamedTuple

import msgspec

from aegis_replication._base.histogram import Histogram


class Metric(msgspec.Struct, frozen=True, gc=False):
    """A metric definition. Counters never decrease, buckets are fixed, and each label has a bounded set of values."""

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
    _gauge("build_info", "always 1", "version", "python"),
    _gauge("node_ready", "1 while /readyz returns 200"),
    _gauge("objects", "CRDT objects; absent until one is used"),
    _gauge("object_changes", "changes in all objects; equal on converged nodes"),
    _histogram("loop_lag", "delay of the node's timers"),
    _counter("loop_turns", "event loop turns"),
    _gauge("raft_term", "current term", "group"),
    _gauge("raft_is_leader", "1 on the leader", "group"),
    _gauge("raft_has_leader", "1 while a leader is known", "group"),
    _gauge("raft_is_voter", "1 on a voter", "group"),
    _gauge("raft_commit_index", "highest committed index", "group"),
    _gauge("raft_applied_index", "highest applied index", "group"),
    _gauge("raft_log_last_index", "highest index in the log", "group"),
    _gauge("raft_log_memory_bytes", "log entries held in memory", "group"),
    _gauge("raft_apply_lag_entries", "entries committed but not applied", "group"),
    _gauge("raft_stalled", "1 while the replica is behind and makes no progress", "group"),
    _gauge("raft_uncommitted_bytes", "commands accepted but not committed", "group"),
    _gauge("raft_unapplied_bytes", "commands committed but not applied", "group"),
    _counter("raft_leader_changes", "leader changes observed", "group"),
    _counter("raft_elections", "elections started", "group"),
    _counter("raft_proposals", "commands proposed as leader", "group"),
    _counter("raft_proposals_failed", "proposals dropped or with unknown outcome", "group"),
    _counter("raft_proposals_refused", "commands refused: overload, full disk or not leader", "group"),
    _histogram("raft_proposal_duration", "time from appending an entry to applying it", "group"),
    _counter("raft_messages_dropped", "invalid peer messages", "group"),
    _gauge("state_differing_replicas", "replicas whose state has diverged", "group"),
    _gauge("state_kept", "1 while the node keeps a state that was damaged or has differed; else absent", "group"),
    _gauge("state_compared_index", "index of the last state comparison", "group"),
    _gauge("raft_peer_match_lag_entries", "entries that the peer hasn't acknowledged; leader only", "group", "peer"),
    _gauge("raft_peer_last_contact_seconds", "time since the peer's last message; leader only", "group", "peer"),
    _histogram(
        "engine_duration",
        "a storage engine's work: start, command, batch, dry_run (either includes its commands), query, flush, "
        "checkpoint, copy, digest, backup, load or stop",
        "group",
        "work",
    ),
    _gauge("engine_checkpoint_failed", "1 if a storage engine's last checkpoint has failed", "group"),
    _counter("engine_dry_runs_refused", "commands that this node has refused as leader after a dry run", "group"),
    _gauge("engine_running_seconds", "age of a storage engine's oldest running work; 0 if it is idle", "group"),
    _gauge("watch_polls", "waiting watch requests", "group"),
    _gauge("history_rows", "changes in the history", "group"),
    _gauge("history_size_bytes", "size of the history", "group"),
    _gauge("leases", "active leases", "group"),
    _gauge("expiry_lag_seconds", "delay of the most overdue key expiry", "group"),
    _gauge("queue_waiting_jobs", "unclaimed jobs, including delayed ones; leader only", "root", "queue"),
    _gauge("queue_claimed_jobs", "claimed jobs; leader only", "root", "queue"),
    _gauge("queue_dead_jobs", "dead letters; leader only", "root", "queue"),
    _gauge("queue_oldest_due_seconds", "time since the first waiting job became due; leader only", "root", "queue"),
    _gauge("queue_longest_claim_seconds", "age of the oldest claim that was extended; leader only", "root", "queue"),
    _gauge("queue_partial", "1 if the scrape has read only a part of the queue; leader only", "root", "queue"),
    _gauge("shard_copies", "reachable voters", "group"),
    _gauge("shard_missing_copies", "replication factor minus reachable voters", "group"),
    _gauge("shard_keys", "keys in the shard", "group"),
    _gauge("shard_size_bytes", "snapshot and log of one replica", "group"),
    _gauge("shard_requests_per_second", "load at the shard's leader", "group"),
    _gauge("shard_last_change_info", "1; the label explains the last split, merge or move", "group", "reason"),
    _gauge("shard_moving", "1 while a replica moves", "group"),
    _counter("shard_splits", "splits since the cluster began"),
    _counter("shard_merges", "merges since the cluster began"),
    _gauge("shard_moves_planned", "replica and leader moves not yet started"),
    _gauge("shard_moves_remaining_seconds", "estimated time to finish all moves"),
    _counter("shard_tx_commits", "cross-shard commits answered as the primary shard", "group"),
    _counter("shard_tx_conflicts", "votes against a commit: changed, locked, abandoned", "group", "reason"),
    _counter("shard_tx_lock_waits", "waits for a lock", "group"),
    _gauge("shard_tx_prepared", "transactions that hold locks", "group"),
    _gauge("shard_tx_records", "commits not yet confirmed by all their shards", "group"),
    _gauge("shard_tx_oldest_lock_seconds", "age of the oldest lock, as seen by this node", "group"),
    _gauge("peer_connected", "1 while the peer is reachable", "peer"),
    _histogram("peer_round_trip", "keepalive round-trip time", "peer"),
    _gauge("peer_queued_bytes", "data waiting to be sent", "peer"),
    _counter("peer_packets_sent", "packets sent", "peer"),
    _counter("peer_packets_dropped", "packets dropped: unreachable, full, too_large", "peer", "reason"),
    _counter("peer_connections_closed", "incoming connections closed: refused, garbage, late", "reason"),
    _histogram("wal_fsync_duration", "duration of log flushes"),
    _counter("wal_bytes", "entry bytes written to the log"),
    _gauge("wal_segments", "log segment files"),
    _gauge("wal_flushes_aside", "1 while the helper process flushes"),
    _gauge("disk_full", "1 while a full disk blocks writes"),
    _gauge("disk_live_bytes", "needed log records and snapshots"),
    _gauge("disk_allocated_bytes", "size of the data directory"),
    _gauge("disk_free_bytes", "available space on the file system"),
    _gauge("disk_size_bytes", "size of the file system"),
    _gauge("room_bytes", "room for more data, on `disk` or in `memory`; negative while it is missing", "resource"),
    _gauge("memory_used_bytes", "memory of the container or service, without page cache; absent without a limit"),
    _gauge("memory_limit_bytes", "memory limit of the container or service; absent without one"),
    _gauge("snapshot_index", "last index in the newest snapshot", "group"),
    _gauge("snapshot_size_bytes", "size of the newest snapshot since startup, or 0", "group"),
    _histogram("snapshot_duration", "time to save a snapshot"),
    _counter("snapshot_failures", "failed attempts to save a snapshot"),
    _gauge("backup_timestamp_seconds", "Unix time of the last successful backup since startup, or 0"),
    _gauge("auth_users", "defined users; 0 means no access control"),
    _counter("auth_failures", "requests refused: unauthenticated, denied", "reason"),
    _gauge("door_connections", "open connections", "door"),
    _counter("door_requests", "requests received", "door"),
    _counter(
        "door_connections_closed", "connections closed: refused, surplus, garbage, late, stalled", "door", "reason"
    ),
    _gauge("tls_expiry_timestamp_seconds", "certificate expiry time: node, authority", "certificate"),
    _gauge("tls_reload_failed", "1 while changed certificate files can't be used"),
    _gauge("tls_plain_connections", "open connections without TLS: clients, peers", "door"),
    _counter("http_requests", "HTTP responses", "path", "code"),
)
"""In the order of docs/reference/metrics.md."""
