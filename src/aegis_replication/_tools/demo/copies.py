"""Compare the replicas of stopped nodes by rebuilding their states with the production code."""

from collections.abc import Collection, Mapping
from contextlib import ExitStack, closing
from pathlib import Path

import msgspec

from aegis_replication._base.ids import DATA_GROUP, GroupId, LogIndex, NodeId, Term
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import StorageError
from aegis_replication.log import NOTHING, HardState, Kind, RecoveredGroup
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage._disk_store.opening import full_pieces
from aegis_replication.storage.directory import DirectoryStorage


class ReplicaComparison(msgspec.Struct, frozen=True):
    """The comparison of one group's replicas. `index` is the last entry that a majority holds."""

    index: LogIndex
    reached: dict[NodeId, LogIndex]  # each node's last index that matches the majority, at most `index`
    digests: dict[NodeId, str]  # of each node's state at that index; no-op entries don't affect it

    @property
    def equal(self) -> bool:
        """Whether all replicas have the same digest."""
        return len(set(self.digests.values())) == 1


def compare_groups(
    directories: Mapping[NodeId, Path], holders: Mapping[GroupId, Collection[NodeId]]
) -> dict[GroupId, ReplicaComparison]:
    """Restore each group's snapshot on its `holders`, replay their logs, and compare the digests of the states.

    Raises StorageError for a directory that can't be read or is in use.
    """
    with ExitStack() as stack:
        stores = {node: stack.enter_context(closing(DirectoryStorage.open(at))) for node, at in directories.items()}
        found = {node: store.recover() for node, store in stores.items()}
        return {
            group: _compare_group(stores, {node: found[node].get(group, _EMPTY_GROUP) for node in sorted(nodes)}, group)
            for group, nodes in holders.items()
        }


def _compare_group(
    stores: Mapping[NodeId, DirectoryStorage], logs: Mapping[NodeId, RecoveredGroup], group: GroupId
) -> ReplicaComparison:
    """Return the digests of one group's copies, at the last entry that a majority has."""
    index, holders = _last_majority_entry(logs)
    reached = {
        node: index if node in holders else _last_matching_index(log, index, logs, holders)
        for node, log in logs.items()
    }
    digests = {node: _state_digest_at(stores[node], logs[node], group, reached[node]) for node in logs}
    return ReplicaComparison(index, reached, digests)


_EMPTY_GROUP = RecoveredGroup(HardState(), NOTHING, [])


def _last_majority_entry(logs: Mapping[NodeId, RecoveredGroup]) -> tuple[LogIndex, set[NodeId]]:
    """Return the highest index at which a majority has the same entry, and the nodes of that majority."""
    for index in range(max(map(_last_index, logs.values()), default=0), 0, -1):
        by_term: dict[Term, set[NodeId]] = {}
        compacted: set[NodeId] = set()  # committed there, so it is the entry that a majority has
        for node, log in logs.items():
            if index < log.base.index:
                compacted.add(node)
            elif index <= _last_index(log):
                by_term.setdefault(_term_at(log, index), set()).add(node)
        for holders in [nodes | compacted for nodes in by_term.values()] or [compacted]:
            if 2 * len(holders) > len(logs):
                return index, holders
    return 0, set()


def _last_matching_index(
    log: RecoveredGroup, index: LogIndex, logs: Mapping[NodeId, RecoveredGroup], holders: set[NodeId]
) -> LogIndex:
    """Return the last index at which `log` matches the majority's log (log matching, Raft §5.3)."""
    for at in range(min(index, _last_index(log)), log.base.index, -1):
        for holder in holders:
            other = logs[holder]
            if at < other.base.index or _term_at(other, at) == _term_at(log, at):
                return at
    return log.base.index


def _last_index(log: RecoveredGroup) -> LogIndex:
    return log.base.index + len(log.entries)


def _term_at(log: RecoveredGroup, index: LogIndex) -> Term:
    return log.base.term if index == log.base.index else log.entries[index - log.base.index - 1].term


def _state_digest_at(store: DirectoryStorage, log: RecoveredGroup, group: GroupId, index: LogIndex) -> str:
    machine = SessionMachine(KeyValueMachine()) if group == DATA_GROUP else shard_machine()
    applied = 0
    if log.snapshot is not None:
        if log.snapshot.index > index:
            raise StorageError(
                f"{store.identity.node}'s snapshot is at {log.snapshot.index}, past the last entry of a majority"
                f" ({index}): the other directories are older than it"
            )
        machine.restore(full_pieces(store.snapshots, group, log.snapshot.id))
        applied = log.snapshot.index
    for entry in log.entries:
        if applied < entry.index <= index and entry.kind == Kind.COMMANDS:
            machine.apply(entry)
    return machine.digest()
