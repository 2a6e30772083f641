"""Log compaction after a local snapshot, and installation of a leader's snapshot (Raft §7)."""

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.log import EntryId, ReplicatedLog, SnapshotMeta


def compact(state: ReplicaState, meta: SnapshotMeta, keep_entries_from: LogIndex) -> None:
    """Discard the entries before `keep_entries_from` that this replica's own snapshot covers.

    Damaged entries that the snapshot covers are always discarded, because the snapshot contains their effects.
    """
    log = state.log
    assert meta.index <= state.applied_to, f"snapshot {meta.id} is ahead of applied {state.applied_to}"
    if meta.index < log.base.index:
        return  # a leader's newer snapshot came in between
    log.compact(max(min(keep_entries_from - 1, meta.index), log.last_damaged(meta.index)))
    state.record_snapshot(meta, log.first)


def conflicts_with_committed(log: ReplicatedLog, meta: SnapshotMeta) -> bool:
    """Return whether the last entry of a leader's snapshot conflicts with a committed entry of this log."""
    return log.base.index < meta.index <= log.committed and log.term_at(meta.index) != meta.term


def install(state: ReplicaState, source: NodeId, meta: SnapshotMeta) -> bool:
    """Restart the log after a leader's snapshot, and return whether the machine must load the snapshot.

    If the log contains the snapshot's last entry, later entries are kept. Otherwise the log conflicts or is too short,
    and is discarded (§7). A snapshot that is not ahead of the applied index changes nothing.
    """
    log = state.log
    is_held = log.term_at(meta.index) == meta.term
    is_newer = meta.index > state.applied_to or (bool(state.state_damage) and meta.index == state.applied_to)
    if is_newer:
        if is_held:
            log.commit_to(meta.index)
            log.compact(meta.index)
        else:
            configuration = decode_configuration(meta.configuration)
            log.reset(meta.id, meta.stamp)
            state.configurations.reset(EntryId(meta.term, meta.configuration_index), configuration)
        state.on_state_replaced(meta.index, source)
        state.forget_configurations(meta.index)
        state.record_snapshot(meta, log.first, reset=not is_held)
    return is_newer
