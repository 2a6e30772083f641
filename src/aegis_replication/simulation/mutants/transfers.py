"""Mutants of writing, sending, receiving and restoring snapshots in the background (Raft §7)."""

from typing import Any

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import ChunkStored
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication._core.replica.snapshot_sending import SnapshotSending, _Transfer
from aegis_replication.log import SnapshotMeta
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.state_machine.frozen_map import FrozenMap
from aegis_replication.storage.snapshot_arrival import Arrival
from aegis_replication.storage.snapshot_receiving import FileSnapshotReceiver


def _take_unseen(arrival: Arrival, data: bytes) -> bool:
    arrival.received_bytes += len(data)
    arrival.verified = arrival.received_bytes
    arrival._state = "done"
    return True


def _resume_unread(receiver: FileSnapshotReceiver, group: GroupId, meta: SnapshotMeta, total_bytes: int) -> int:
    coming = receiver._open_part(group, meta, total_bytes, is_there=True)
    del receiver._partial_snapshots[group]
    coming.file.size = min(receiver._files.size(coming.file.handle), total_bytes)
    coming.verifier.received_bytes = coming.verifier.verified = coming.file.size
    coming.verifier._state = "unread" if coming.file.size < total_bytes else "done"
    return coming.file.size


def _take_after_unread(take: Any, arrival: Arrival, data: bytes) -> bool:
    if arrival._state != "unread":
        return bool(take(arrival, data))
    arrival.received_bytes += len(data)
    arrival.verified = arrival.received_bytes
    arrival._state = "unread" if arrival.received_bytes < arrival._total_bytes else "done"
    return True


def _go_on_with_any(
    receive: Any,
    receiver: FileSnapshotReceiver,
    group: GroupId,
    meta: SnapshotMeta,
    offset: int,
    total: int,
    data: bytes,
) -> int:
    coming = receiver._transfers.get(group)
    if coming is not None and offset:
        coming.meta, coming.total_bytes = meta, total
        coming.verifier._meta, coming.verifier._total_bytes = meta, total
    wanted: int = receive(receiver, group, meta, offset, total, data)
    return wanted


def _ignore_chunk_window(sending: SnapshotSending, transfer: _Transfer) -> bool:
    return not transfer.is_reading and not transfer.sent >= transfer.total_bytes > 0


def _applied_at_once(on_chunk_stored: Any, flow: SnapshotFlow, event: ChunkStored, effects: Effects) -> None:
    on_chunk_stored(flow, event, effects)
    if flow.restoring is not None:
        flow._commands.applied, flow.restoring = flow.restoring.index, None


SNAPSHOT_TRANSFER_MUTANTS = (
    Mutant(
        "installed_before_verified",
        "a snapshot is installed as soon as its last byte has come, right or wrong",
        (instead(Arrival, "take", _take_unseen),),
    ),
    Mutant(
        "another_snapshots_chunk",
        "a transfer goes on with the bytes of another snapshot, and only its length is looked at",
        (around(FileSnapshotReceiver, "receive", _go_on_with_any), instead(Arrival, "take", _take_unseen)),
    ),
    Mutant(
        "resumed_unread",
        "after a restart a transfer resumes without verifying the partial file",
        (instead(FileSnapshotReceiver, "resume", _resume_unread), around(Arrival, "take", _take_after_unread)),
    ),
    Mutant(
        "window_not_kept",
        "a leader sends chunks without waiting for any answer",
        (instead(SnapshotSending, "_may_read", _ignore_chunk_window),),
    ),
    Mutant(
        "applied_before_restored",
        "a replica takes a snapshot for its state before the machine has become it",
        (around(SnapshotFlow, "on_chunk_stored", _applied_at_once),),
    ),
    Mutant(
        "frozen_state_thaws",
        "a snapshot holds what is written while it is being made",
        (instead(FrozenMap, "keep", lambda frozen, key, is_leaving=False: None),),
    ),
)
