"""The description of a backup, which a client returns and a backup file stores, and that of an export."""

from collections.abc import Callable
from typing import TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId

OnBackup: TypeAlias = Callable[[int, int], None]
"""A callback that receives the bytes copied and the total. The count resets if the backup restarts."""


class BackupHead(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The description of a backup, which its file holds as JSON. Fields of later formats have a default."""

    cluster: str
    node: NodeId  # the node that it was read from
    group: GroupId
    term: int
    index: int  # the last entry in it
    taken_unix_ms: int
    snapshot_bytes: int
    version: str  # of the program that wrote it
    shards: int = 0  # how many follow the catalog, which `node`, `group`, `term` and `index` are about; 0: no shards
    has_objects: bool = False  # whether a snapshot of the CRDT objects comes last
    objects_missing: tuple[NodeId, ...] = ()  # unreachable members: updates that only they have aren't included
    is_splittable: bool = False  # whether it holds a Splittable engine without shards, which a restore can shard


class Exported(msgspec.Struct, frozen=True, gc=False):
    """The description of an SQLite file that `Client.export_sqlite` has written."""

    path: str
    size_bytes: int
    shards: tuple[GroupId, ...]  # whose rows it holds
    shared_tables: tuple[str, ...]  # that had the same rows in each of several shards. The file has those once
    inherited_tables: tuple[str, ...] = ()  # local ones with equal rows in the halves of a split, which it has once
