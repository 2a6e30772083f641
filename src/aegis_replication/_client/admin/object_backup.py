"""The CRDT objects in a backup: one node gathers the updates of all reachable members, and the client copies them."""

import asyncio
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from aegis_replication._base.ids import OWN_GROUP, NodeId
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.statuses import NodeStatus, ask_statuses
from aegis_replication._core.protocol.backup_head import BackupHead
from aegis_replication._core.protocol.status import parse_status
from aegis_replication.errors import DeadlineExceeded, Unavailable
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.backup_file import BackupWriter

_GATHER_MS: Final = 500  # how long an absent member delays a backup
_WHAT: Final = "back up objects"


class ObjectBackup(NamedTuple):
    """A snapshot of a cluster's objects. `meta` is None if the cluster never had any."""

    meta: SnapshotMeta | None = None
    pieces: Iterable[bytes] = ()
    missing: tuple[NodeId, ...] = ()

    def describe(self, head: BackupHead) -> BackupHead:
        """Return `head` with the fields about objects."""
        return msgspec.structs.replace(head, has_objects=self.meta is not None, objects_missing=self.missing)

    def finish(self, file: BackupWriter) -> BackupHead:
        """Append the snapshot as the last part of `file`, finish the file, and return its head."""
        if self.meta is not None:
            file.begin_part(OWN_GROUP, self.meta)
            for piece in self.pieces:
                file.append_piece(piece)
            file.end_part()
        return file.finish()


async def fetch_objects(exchange: Exchange, seconds: float) -> ObjectBackup:
    """Return the cluster's objects, with `seconds` for each step. If a node fails, the next one is asked."""
    nodes = await ask_statuses(exchange, seconds, is_adaptive=True)
    if all(each.error for each in nodes):
        nodes = await ask_statuses(exchange, seconds, is_adaptive=False)
    holders = [each for each in nodes if each.has_object_changes or each._objects.lacks_copy]
    if not holders and not all(each.error for each in nodes):
        return ObjectBackup()
    why = next((f" ({each.error})" for each in nodes if each.error), "")
    failure: Exception = Unavailable(f"{_WHAT}: no node responds{why}. Nothing was written")
    for holder in sorted(holders, key=_rank):
        try:
            return await _fetch_from(exchange, holder, {each.node for each in holders}, seconds)
        except (Unavailable, DeadlineExceeded) as error:
            failure = error
    raise failure


def _rank(holder: NodeStatus) -> tuple[bool, bool]:
    """Return the sort key of a source. A node that is copying would refuse, and a leader isn't cut off."""
    return bool(parse_status(holder.report).copying_objects), holder.role != "leader"


async def _fetch_from(
    exchange: Exchange, source: NodeStatus, holders: set[NodeId | None], seconds: float
) -> ObjectBackup:
    """Give `source` up to `seconds` to gather the updates of all `holders`, and copy its objects."""
    from aegis_replication._client.objects.calls import ObjectCalls
    from aegis_replication._client.objects.transfers import fetch_copy
    from aegis_replication._core.objects.requests import Wait
    from aegis_replication._core.objects.service.own_log import SNAPSHOT_HEAD, snapshot_meta

    calls, node, now = ObjectCalls(exchange), source.node or "", asyncio.get_running_loop().time
    gathered, give_up_at = Wait("", "", "gathered", "all", {}, _GATHER_MS), now() + seconds
    while True:
        missing = (await calls.read(_WHAT, gathered, node, now() + seconds)).result or ()
        if holders.isdisjoint(missing) or now() >= give_up_at:
            break
    pieces = map(msgspec.msgpack.encode, await fetch_copy(calls, _WHAT, node, seconds))
    return ObjectBackup(snapshot_meta(node), [SNAPSHOT_HEAD, *pieces], tuple(missing))
