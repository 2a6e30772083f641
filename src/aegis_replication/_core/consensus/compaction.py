"""What a durable snapshot does to a replica's log: its own shortens it, a leader's may replace it (Raft §7)."""

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.log import EntryId, ReplicatedLog, SnapshotMeta


def compact(state: ReplicaState, meta: SnapshotMeta, keep_entries_from: LogIndex) -> None:
    """Forget the log below `keep_entries_from`, at most up to this replica's own snapshot.

    Damaged entries go with it in any case, as far as the snapshot reaches: it holds what they did.
    """
    log = state.log
    assert meta.index <= state.applied_to, f"snapshot {meta.id} is ahead of applied {state.applied_to}"
    if meta.index < log.base.index:
        return  # a leader's newer snapshot came in between
    log.compact(max(min(keep_entries_from - 1, meta.index), log.last_damaged(meta.index)))
    state.keep_snapshot(meta, log.first)


def is_contradicted(log: ReplicatedLog, meta: SnapshotMeta) -> bool:
    """Whether another entry is committed here where a leader's snapshot ends."""
    return log.base.index < meta.index <= log.committed and log.term_at(meta.index) != meta.term


def install(state: ReplicaState, source: NodeId, meta: SnapshotMeta) -> bool:
    """Begin the log after a leader's snapshot; says whether the machine's state is to be replaced by it.

    Entries behind the snapshot stay if the log holds its last entry; else the whole log goes: it conflicts, or ends
    before (§7). A snapshot that isn't ahead of what was applied changes nothing.
    """
    log = state.log
    is_held = log.term_at(meta.index) == meta.term
    is_news = meta.index > state.applied_to or (bool(state.state_damage) and meta.index == state.applied_to)
    if is_news:
        if is_held:
            log.commit_to(meta.index)
            log.compact(meta.index)
        else:
            configuration = decode_configuration(meta.configuration)
            log.reset(meta.id, meta.stamp)
            state.configurations.reset(EntryId(meta.term, meta.configuration_index), configuration)
        state.on_state_replaced(meta.index, source)
        state.forget_configurations(meta.index)
        state.keep_snapshot(meta, log.first, reset=not is_held)
    return is_news
