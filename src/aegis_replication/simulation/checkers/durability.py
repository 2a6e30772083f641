"""Checks each node's messages and restarts against what is durable on its disk.

A replica's shadow is the log that its disk must return; a write joins it when its flush completes. No message may
promise more than the shadow holds. A restart must recover the shadow, followed by a prefix of the writes in flight.
"""

from collections import deque
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, LogIndex, NodeId, Term
from aegis_replication._core.consensus.messages import (
    AppendEntries,
    AppendReply,
    Message,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from aegis_replication.errors import CorruptRecord, InvariantBroken
from aegis_replication.log import NOTHING, Entry, EntryId, HardState, LogWrite, RecoveredGroup, SnapshotMeta


class DurableModel:
    """The durable state of one replica, and its writes in flight."""

    def __init__(self) -> None:
        self.hard_state = HardState()
        self.base_index: LogIndex = 0  # entries up to here are in a snapshot
        self.terms: list[Term] = []  # of the entries after base
        self.damaged: set[LogIndex] = set()  # indexes of corrupt entries
        self.snapshot = EntryId(0, 0)  # the newest snapshot point in the log
        # The newest snapshot that is on the disk under its name, whether or not the log was told of it.
        self.named = EntryId(0, 0)
        # Writes whose flush isn't over, in order.
        self.under_way: deque[LogWrite] = deque()

    @property
    def last_index(self) -> LogIndex:
        return self.base_index + len(self.terms)

    def holds(self, entry: EntryId) -> bool:
        """Return whether `entry` is in the durable log or covered by a snapshot."""
        if entry.index <= max(self.base_index, self.named.index):
            return True
        return entry.index <= self.last_index and self.terms[entry.index - self.base_index - 1] == entry.term

    def write(self, write: LogWrite) -> None:
        """Record a write that is not durable yet."""
        self.under_way.append(write)

    def publish_snapshot(self, snapshot: EntryId) -> None:
        """Record that a complete snapshot is durable under its final name."""
        self.named = max(self.named, snapshot, key=lambda each: each.index)

    @property
    def applicable_index(self) -> LogIndex:
        """The highest index that may be applied: the end of the intact durable log, or of the snapshot."""
        first = min((index for index in self.damaged if index > self.named.index), default=self.last_index + 1)
        return max(first - 1, self.named.index)

    def settle(self, number: int) -> None:
        """Mark write `number` and all earlier writes as durable."""
        while self.under_way and self.under_way[0].number <= number:
            write = self.under_way.popleft()
            self.damaged.difference_update(entry.index for entry in write.repairs)
            for part in _records_in_write(write):
                self.take(part)

    def take(self, part: SnapshotMeta | HardState | Entry | tuple[SnapshotMeta, bool]) -> None:
        """Add one record to the durable state."""
        if isinstance(part, HardState):
            self.hard_state = part
        elif isinstance(part, Entry):
            if part.index <= self.base_index:
                return
            del self.terms[part.index - self.base_index - 1 :]
            self.damaged = {index for index in self.damaged if index < part.index}
            self.terms.append(part.term)
        elif isinstance(part, tuple):
            meta, reset = part
            self.snapshot = max(self.snapshot, meta.id, key=lambda point: point.index)
            if reset or not self.holds(meta.id):
                self.base_index, self.terms, self.damaged = meta.index, [], set()
            # Otherwise the log is kept as it is: a trailing tail may still be asked for.

    def copy(self) -> DurableModel:
        """Return a copy without the writes in flight."""
        twin = DurableModel()
        twin.hard_state, twin.base_index, twin.terms = self.hard_state, self.base_index, list(self.terms)
        twin.snapshot, twin.named = self.snapshot, self.named
        return twin


def _records_in_write(write: LogWrite) -> Iterator[HardState | Entry | tuple[SnapshotMeta, bool]]:
    if write.snapshot is not None:
        yield write.snapshot, write.reset
    if write.hard_state is not None:
        yield write.hard_state
    yield from write.entries


class DurabilityChecker:
    """The shadows of all replicas."""

    def __init__(self) -> None:
        # The shadow of each replica's last lost disk, whose acknowledgements may still be in flight.
        self._lost_disk_models: dict[tuple[NodeId, GroupId], DurableModel] = {}
        self.models: dict[tuple[NodeId, GroupId], DurableModel] = {}

    def model_of(self, node: NodeId, group: GroupId) -> DurableModel:
        """Return the shadow of a replica, creating an empty one on first use."""
        shadow = self.models.get((node, group))
        if shadow is None:
            shadow = self.models[node, group] = DurableModel()
        return shadow

    def forget(self, node: NodeId, group: GroupId) -> None:
        """Note that the replica of `group` on `node` is gone: it was freed, or its disk was replaced."""
        shadow = self.models.pop((node, group), None)
        if shadow is not None:
            self._lost_disk_models[node, group] = shadow

    def holders(self, group: GroupId, entry: EntryId) -> list[NodeId]:
        """Return the nodes on which `entry` is durable, or was before their disk was lost."""
        disks = (*self.models.items(), *self._lost_disk_models.items())
        return sorted({node for (node, of), shadow in disks if of == group and shadow.holds(entry)})

    def on_sent(self, node: NodeId, group: GroupId, target: NodeId, message: Message) -> None:
        """Check that a message promises nothing that a power cut could undo."""
        if fault := _unkept_promise(self.model_of(node, group), node, target, message):
            raise InvariantBroken("promise before flush", f"{node} tells {target} {message!r}, but {fault}")

    def on_recovered(
        self, node: NodeId, group: GroupId, recovered: RecoveredGroup, *, is_damaged: bool = False
    ) -> None:
        """Check that a restart recovers all durable state, followed by a prefix of the writes in flight.

        On a corrupt disk, an older snapshot or none is acceptable if the log reaches back far enough.
        """
        shadow = self.model_of(node, group)
        expected = shadow.copy()
        if is_damaged:
            found = NOTHING if recovered.snapshot is None else recovered.snapshot.id
            expected.snapshot, expected.named = min(expected.snapshot, found), min(expected.named, found)
        fault = _describe_difference(expected, recovered)
        for part in (part for write in shadow.under_way for part in _records_in_write(write)):
            if fault is None:
                break
            expected.take(part)
            if _describe_difference(expected, recovered) is None:
                fault = None
        if fault is not None:
            raise InvariantBroken(
                "durable state lost", f"{node} restarted with a log unlike what its disk had flushed: {fault}"
            )
        fresh = DurableModel()
        fresh.hard_state = recovered.hard_state
        fresh.base_index, fresh.terms = recovered.base.index, [entry.term for entry in recovered.entries]
        fresh.damaged = set(recovered.damaged)
        fresh.snapshot, fresh.named = expected.snapshot, expected.named
        if recovered.snapshot is not None:
            fresh.publish_snapshot(recovered.snapshot.id)
        self.models[node, group] = fresh


def _describe_difference(expected: DurableModel, recovered: RecoveredGroup) -> str | None:
    """Describe how `recovered` differs from `expected`, or return None if it matches."""
    held = expected.hard_state
    # A received snapshot can be durable before the write of its sender's term. Startup then adopts the snapshot's term.
    term = expected.named.term
    adopted = replace(held, term=term, voted_for=None) if held.term < term else held
    if recovered.hard_state not in (held, adopted):
        return f"term and vote are {recovered.hard_state}, were {held}"
    base = recovered.base.index
    covered = recovered.snapshot.index if recovered.snapshot is not None else 0
    wanted_snapshot = max(expected.snapshot.index, expected.named.index)
    if covered < wanted_snapshot:
        return f"the snapshot found is {covered}, {wanted_snapshot} was on disk"
    if base > max(expected.base_index, covered):
        return f"the log begins after {base}, its snapshot ends at {covered}"
    terms = [entry.term for entry in recovered.entries]
    first = max(base, expected.base_index)
    found, wanted = terms[first - base :], expected.terms[first - expected.base_index :]
    if covered > expected.last_index and not found:
        return None  # a whole snapshot arrived and was named; the log had not been told yet
    if found != wanted:
        last = base + len(terms)
        return (
            f"entries after {first} have terms {found[-8:]} (last {last}), were {wanted[-8:]} "
            f"(last {expected.last_index})"
        )
    return None


def _unkept_promise(shadow: DurableModel, node: NodeId, target: NodeId, message: Message) -> str | None:
    """Describe what `message` promises and `shadow` lacks, or return None."""
    held = shadow.hard_state
    match message:
        case AppendEntries(term=term) | AppendReply(term=term) | VoteReply(term=term, pre=False) if held.term < term:
            return f"term {held.term} is what its disk holds"
        case AppendReply(matched=index) | SnapshotReply(installed=index) if index > shadow.applicable_index:
            return f"its disk holds entries up to {shadow.applicable_index}"
        case VoteReply(term=term, pre=False, granted=True) if held.term == term and held.voted_for != target:
            return f"its disk holds a vote for {held.voted_for} in term {held.term}"
        case RequestVote(term=term, pre=False) if held.term < term or (held.term == term and held.voted_for != node):
            return f"its disk holds term {held.term} and a vote for {held.voted_for}"
    return None


def check_published_snapshot(host: Any, group: GroupId, meta: SnapshotMeta) -> None:
    """Check that a snapshot is intact when it gets its final name, since it isn't verified again until needed."""
    if host.disk.has_flipped_bit(host.storage.snapshots.path_of(group, meta.id)):
        return  # a fault has corrupted the file between its renaming and this report
    found = host.storage.snapshots.newest(group)
    if found is not None and found.index > meta.index:
        return  # a newer snapshot from the leader has already replaced it
    if found != meta:
        raise InvariantBroken("named snapshots are whole", f"{host.node} named {meta.id} and has {found}")
    try:
        for _ in host.storage.snapshots.pieces(group, meta.id):
            pass
    except CorruptRecord as error:
        raise InvariantBroken("named snapshots are whole", f"{host.node}: {error}") from error
