"""The policy for snapshot frequency and log retention (Raft §7)."""

from typing import Final

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.raft import Raft

HELD_LOG_FACTOR: Final = 8
"""The log that is kept for followers that are catching up is at most this many times snapshot_log_bytes."""


def is_due(config: RaftConfig, *, commands: int, size_bytes: int, snapshot_bytes: int, is_sending: bool) -> bool:
    """Whether enough was applied since the last snapshot that it is worth writing the whole state again.

    `commands` and `size_bytes` were applied since then; the last snapshot has `snapshot_bytes`. Snapshots must cost
    less than the log itself: none is taken before the log has grown to twice the size of the last one, or to four times
    snapshot_log_bytes. While the last one is being sent to a follower, a new one would make that transfer begin again.
    So it waits until the log has HELD_LOG_FACTOR times snapshot_log_bytes.
    """
    if commands < config.snapshot_threshold and size_bytes < config.snapshot_log_bytes:
        return False
    if is_sending and size_bytes < HELD_LOG_FACTOR * config.snapshot_log_bytes:
        return False
    return size_bytes >= min(2 * snapshot_bytes, 4 * config.snapshot_log_bytes)


def first_to_keep(raft: Raft, index: LogIndex, exported: LogIndex = 0) -> LogIndex:
    """Return the first entry that is kept in the log after a snapshot at `index`.

    Some entries before `index` are kept for followers that are a little late; their number and bytes are bounded. A
    leader also keeps what a follower still needs that is further behind and answers. Else that follower would need this
    snapshot next, and when it had loaded this one, the next one again.
    A follower that is behind the log continues after the snapshot at `exported`, if there is one.
    """
    log, config = raft.log, raft.config
    first, size = index + 1, 0
    while first > log.first and index + 1 - first < config.trailing_entries:
        size += len(log.get(first - 1).frame)
        if size > config.trailing_bytes:
            break
        first -= 1
    if log.held_bytes <= HELD_LOG_FACTOR * config.snapshot_log_bytes:
        matches = [match if match + 1 >= log.first else exported for match in _heard_matches(raft).values()]
        first = min([first, *(match + 1 for match in matches if match + 1 >= log.first)])
    return first


def _heard_matches(raft: Raft) -> dict[NodeId, LogIndex]:
    """Return the match index of each recently active follower, or {} if this replica is not the leader."""
    role = raft.current_role
    return role.replication.heard_matches() if isinstance(role, Leader) else {}
