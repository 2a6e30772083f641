"""The policy for snapshot frequency and log retention (Raft §7)."""

from typing import Final

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.raft import Raft

HELD_LOG_FACTOR: Final = 8
"""The log that is kept for followers that are catching up is at most this many times snapshot_log_bytes."""


def is_due(config: RaftConfig, *, commands: int, size_bytes: int, snapshot_bytes: int, is_sending: bool) -> bool:
    """Return whether enough was applied since the last snapshot to justify another one.

    `commands` and `size_bytes` count what was applied since the last snapshot, whose size is `snapshot_bytes`. To keep
    snapshots cheaper than the log, none is taken until the log has reached twice that size, or four times
    snapshot_log_bytes. A new snapshot would restart a transfer in progress, so during a transfer it waits until the log
    has reached HELD_LOG_FACTOR times snapshot_log_bytes.
    """
    if commands < config.snapshot_threshold and size_bytes < config.snapshot_log_bytes:
        return False
    if is_sending and size_bytes < HELD_LOG_FACTOR * config.snapshot_log_bytes:
        return False
    return size_bytes >= min(2 * snapshot_bytes, 4 * config.snapshot_log_bytes)


def first_to_keep(raft: Raft, index: LogIndex, exported: LogIndex = 0) -> LogIndex:
    """Return the first entry to keep in the log after a snapshot at `index`.

    A bounded number of earlier entries is kept for slightly lagging followers. A leader also keeps the entries that a
    responsive follower needs. Otherwise that follower would need a new snapshot each time it had loaded the previous
    one. A follower that needs compacted entries continues after the snapshot at `exported`, if there is one.
    """
    log, config = raft.log, raft.config
    first, size = index + 1, 0
    while first > log.first and index + 1 - first < config.trailing_entries:
        size += len(log.get(first - 1).frame)
        if size > config.trailing_bytes:
            break
        first -= 1
    if log.held_bytes <= HELD_LOG_FACTOR * config.snapshot_log_bytes:
        matches = [match if match + 1 >= log.first else exported for match in _responsive_matches(raft).values()]
        first = min([first, *(match + 1 for match in matches if match + 1 >= log.first)])
    return first


def _responsive_matches(raft: Raft) -> dict[NodeId, LogIndex]:
    """Return the match index of each recently active follower, or {} if this replica is not the leader."""
    role = raft.current_role
    return role.replication.responsive_matches() if isinstance(role, Leader) else {}
