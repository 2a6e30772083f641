"""Recovery of a replica's initial state from its disk (Raft Figure 2, "Persistent state"; §7)."""

from random import Random

import msgspec

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration, ConfigurationStack, decode_configuration
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.errors import StorageError
from aegis_replication.log import NOTHING, EntryId, HardState, Kind, RecoveredGroup, ReplicatedLog


def is_new(recovered: RecoveredGroup) -> bool:
    """Return whether this disk has never held an entry. It may hold term 1, if a crash interrupted its first write."""
    is_empty = not recovered.entries and recovered.snapshot is None and recovered.base == NOTHING
    return is_empty and recovered.hard_state in (HardState(), HardState(1))


def is_unused(recovered: RecoveredGroup) -> bool:
    """Whether this disk holds at most the bootstrap entry, which each initial voter creates itself."""
    return recovered.snapshot is None and recovered.base == NOTHING and len(recovered.entries) <= 1


def recover(
    node: NodeId,
    group: GroupId,
    config: RaftConfig,
    recovered: RecoveredGroup,
    random: Random,
    now_ms: float,
    applied: LogIndex = 0,
    state_damage: str = "",
) -> ReplicaState:
    """Build a replica's state from the contents of its disk. Raises StorageError if they are inconsistent.

    Entries are known to be committed up to the snapshot, or up to `applied` for a machine with its own storage.
    `state_damage` is the reason why the snapshot could not be loaded, or "".
    """
    snapshot = recovered.snapshot
    hard_state = recovered.hard_state
    stack = ConfigurationStack()
    base_stamp = 0
    if snapshot is not None:
        at = EntryId(snapshot.term, snapshot.configuration_index)
        configuration = decode_configuration(snapshot.configuration)
        directories = configuration.incarnations
        # This very directory began the group: from a backup, alone or with others that it hasn't met, or by conversion.
        is_founder = configuration.origin == directories.get(node) or not directories or configuration.sharded_at
        if is_founder and not hard_state.origin:
            hard_state = msgspec.structs.replace(hard_state, origin=configuration.origin)
        stack = ConfigurationStack(at, configuration)
        base_stamp = snapshot.stamp if recovered.base == snapshot.id else 0
    log = ReplicatedLog(group, recovered.base, recovered.entries, base_stamp=base_stamp, damaged=recovered.damaged)
    # A converted group's first write holds its snapshot and then its first term. A power failure can keep only the one.
    if hard_state.term < log.last.term and (hard_state.term or recovered.entries):
        raise StorageError(
            f"group {group}: the log ends with an entry of term {log.last.term}, but the recorded term is "
            f"{hard_state.term}, so they are inconsistent. Restore this node from a backup"
        )
    is_reset = False
    if snapshot is not None and snapshot.index > log.base.index:
        is_reset = log.term_at(snapshot.index) != snapshot.term
        if is_reset:  # the snapshot got its name just before a crash, and the log was to start over from it
            log.reset(snapshot.id, snapshot.stamp)
        else:
            log.commit_to(snapshot.index)
    elif recovered.base.index > (0 if snapshot is None else snapshot.index):
        held = "no snapshot holds" if snapshot is None else f"the snapshot, which ends at {snapshot.index}, lacks"
        raise StorageError(
            f"group {group}: the log starts after {recovered.base.index} and {held} the earlier entries. Restore this "
            "node from a backup"
        )
    for entry in log.since(log.first, bytes_max=2**63):
        if entry.kind == Kind.CONFIGURATION and entry.index > stack.index:
            stack.push(entry.id, decode_configuration(entry.payload))
    last_covered = log.last_damaged(log.committed)
    is_covered = last_covered > log.base.index
    if is_covered:
        log.compact(last_covered)  # the snapshot holds what the damaged entries did, and nobody needs them otherwise
    if applied > log.committed:
        log.commit_to(applied)
        stack.forget_before(applied)
    state = ReplicaState(node, group, config, random, now_ms, hard_state=hard_state, log=log, configurations=stack)
    if state.term < log.last.term:  # the group begins with a snapshot that a running node has just saved
        state.enter_term(log.last.term)
    for configuration in stack.held:
        config.check_format(configuration.format, group)
    if is_covered:
        held = "" if snapshot is None else f": the snapshot up to {snapshot.id} covers them"
        state.note_change(f"entries up to {last_covered} that are damaged on this disk aren't needed{held}")
    if snapshot is not None and (is_reset or is_covered):
        state.record_snapshot(snapshot, log.first, reset=is_reset)
    if state_damage:
        state.on_state_damaged(state_damage)
    if log.is_damaged:
        lost = log.missing()
        ids = ", ".join(f"{each.term}:{each.index}" for each in lost[:5])
        more = f" and {len(lost) - 5} more" if len(lost) > 5 else ""
        state.note_change(
            f"entries {ids}{more} are damaged on this disk: fetching them from peers, and starting no elections"
        )
    return state


def make_first_entry(state: ReplicaState, configuration: Configuration) -> None:
    """Append the bootstrap entry of a new group. Every initial voter creates an identical one."""
    if state.term == 0:
        state.enter_term(1)
    entry = state.log.append_new(1, int(Kind.CONFIGURATION), configuration.encode(), stamp=1)
    state.configurations.push(entry.id, configuration)
