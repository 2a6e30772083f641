"""Mutants of writing, sending, receiving and restoring snapshots in the background (Raft §7)."""

from typing import Any

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import ChunkStored
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication._core.replica.snapshot_sending import SnapshotSending, _Transfer
from aegis_replication.log import SnapshotMeta
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead
from aegis_replication.state_machine.frozen_map import FrozenMap
from aegis_replication.storage.snapshot_arrival import Arrival
from aegis_replication.storage.snapshot_receiving import FileSnapshotReceiver

bugs = MutantGroup()


@bugs.instead(Arrival, "take")
def installed_before_verified(arrival: Arrival, data: bytes) -> bool:
    """A snapshot is installed as soon as its last byte has come, right or wrong."""
    arrival.received_bytes += len(data)
    arrival.verified = arrival.received_bytes
    arrival._state = "done"
    return True


def _take_after_unread(take: Any, arrival: Arrival, data: bytes) -> bool:
    if arrival._state != "unread":
        return bool(take(arrival, data))
    arrival.received_bytes += len(data)
    arrival.verified = arrival.received_bytes
    arrival._state = "unread" if arrival.received_bytes < arrival._total_bytes else "done"
    return True


@bugs.instead(FileSnapshotReceiver, "verify_reopened", also=around(Arrival, "take", _take_after_unread))
def resumed_unread(receiver: FileSnapshotReceiver, group: GroupId) -> int:
    """After a restart a transfer resumes without verifying the partial file."""
    coming = receiver._transfers[group]
    total_bytes = coming.total_bytes
    coming.file.size = min(receiver._files.size(coming.file.handle), total_bytes)
    coming.verifier.received_bytes = coming.verifier.verified = coming.file.size
    coming.verifier._state = "unread" if coming.file.size < total_bytes else "done"
    return coming.file.size


@bugs.around(FileSnapshotReceiver, "receive", also=instead(Arrival, "take", installed_before_verified))
def another_snapshots_chunk(
    receive: Any,
    receiver: FileSnapshotReceiver,
    group: GroupId,
    meta: SnapshotMeta,
    offset: int,
    total: int,
    data: bytes,
) -> Any:
    """A transfer goes on with the bytes of another snapshot, and only its length is looked at."""
    coming = receiver._transfers.get(group)
    if coming is not None and offset:
        coming.meta, coming.total_bytes = meta, total
        coming.verifier._meta, coming.verifier._total_bytes = meta, total
    return receive(receiver, group, meta, offset, total, data)


@bugs.instead(SnapshotSending, "_may_read")
def window_not_kept(sending: SnapshotSending, transfer: _Transfer) -> bool:
    """A leader sends chunks without waiting for any answer."""
    return not transfer.is_reading and not transfer.sent >= transfer.total_bytes > 0


@bugs.around(SnapshotFlow, "on_chunk_stored")
def applied_before_restored(on_chunk_stored: Any, flow: SnapshotFlow, event: ChunkStored, effects: Effects) -> None:
    """A replica takes a snapshot for its state before the machine has become it."""
    on_chunk_stored(flow, event, effects)
    if flow.restoring is not None:
        flow._commands.applied, flow.restoring = flow.restoring.index, None


bugs.add(
    "frozen_state_thaws",
    "a snapshot holds what is written while it is being made",
    instead(FrozenMap, "keep", lambda frozen, key, is_leaving=False: None),
)
