"""Checks the flow control of snapshot transfers and the integrity of stored snapshots."""

from typing import Any

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import InstallSnapshot, Message
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.snapshot_sending import WINDOW_CHUNKS
from aegis_replication.errors import CorruptRecord, InvariantBroken
from aegis_replication.log import SnapshotMeta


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


def check_chunk_window(node: NodeId, target: NodeId, message: Message, replica: Replica, chunk_bytes: int) -> None:
    """Check that at most one window of chunks is in flight to a follower."""
    if isinstance(message, InstallSnapshot):
        in_flight = replica.sending.in_flight_bytes(target)
        if in_flight > WINDOW_CHUNKS * chunk_bytes:
            raise InvariantBroken("chunks within the window", f"{node} has {in_flight} bytes on the way to {target}")
