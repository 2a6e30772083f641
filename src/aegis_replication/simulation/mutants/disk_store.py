"""Mutants of the disk store: checkpoints, undo records, installed snapshots, and the tables that splits share."""

from collections.abc import Iterable, Iterator
from typing import Any

from aegis_replication._base.ids import GroupId
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead, replaced
from aegis_replication.state_machine.references import Layers, Reference
from aegis_replication.state_machine.store import Row
from aegis_replication.storage._disk_store import tables
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage._disk_store.row_database import Write
from aegis_replication.storage._disk_store.table_space import TableSpace

bugs = MutantGroup(scenario="disk-store")

bugs.add(
    "log_truncated_before_store_flush",
    "the log is truncated at the applied position, although the store hasn't flushed that far",
    instead(DiskState, "flush", lambda state: None),
)


@bugs.around(TableSpace, "write")
def store_position_outside_batch(
    write: Any, space: TableSpace, table: int, writes: Iterable[Write], **changes: int
) -> Any:
    """A table's position is written after its rows, in a batch of its own."""
    space.is_refusing_writes = space.is_refusing_writes or not space.engine.write(list(writes))
    return write(space, table, (), **changes)


bugs.add(
    "store_not_rolled_back",
    "a restart replays the log onto rows that are ahead of the checkpoint",
    instead(tables, "undo_records", lambda engine, headers, reference: iter(())),
)


@bugs.instead(DiskStore, "restore")
def half_installed_snapshot_served(store: DiskStore, pieces: Iterable[list[Row]]) -> Iterator[None]:
    """The rows of a snapshot become visible while it is being installed."""
    store._replace_contents(0, Layers(), 0, 0)
    for rows in pieces:
        for row in rows:
            yield
            store.put(row[0], row[1:])


bugs.add(
    "slow_read_causes_election",
    "followers wait no longer for a leader with the disk store than for any other",
    instead(ReplicaState, "timeout_for", lambda state, peer, configured_ms: configured_ms),
)


@bugs.around(DiskStore, "uncached_rows")
def uncached_row_read_as_absent(uncached_rows: Any, store: DiskStore, keys: Iterable[bytes], limit: int) -> list[bytes]:
    """A get takes a row that isn't cached for an absent one, and doesn't wait for the disk."""
    absent = dict.fromkeys(row.removeprefix(store._prefix) for row in uncached_rows(store, keys, limit))
    store._prefetched |= absent
    return []


@bugs.around(TableSpace, "on_checkpoint_begun")
def undo_dropped_early(begun: Any, space: TableSpace, group: GroupId, references: list[Reference]) -> None:
    """Undo records are deleted before the checkpoint that supersedes them is durable."""
    begun(space, group, references)
    space.on_checkpoint_durable(group)


@bugs.around(TableSpace, "write", scenario="disk-store-shards")
def parent_overwrites_child(write: Any, space: TableSpace, table: int, writes: Iterable[Write], **changes: int) -> Any:
    """A shard that restarts from before its split rolls back the table that the new shard reads."""
    return write(space, table, writes, **changes | {"is_frozen": False})


@bugs.around(DiskStore, "_change", scenario="disk-store-shards")
def split_totals_miss_writes(change: Any, store: DiskStore, key: bytes, before: bytes, after: bytes) -> None:
    """The totals of a split lack the writes that were applied while its rows were counted."""
    # Write a row without telling the running count.
    with replaced(store, "_tally", None):
        change(store, key, before, after)


@bugs.around(DiskStore, "_copy_from_layers", scenario="disk-store-shards")
def copy_overwrites_newer_rows(copy: Any, store: DiskStore) -> None:
    """The copy after a split replaces the rows that were written since."""
    # Copy as if the store's table had none of the keys.
    with replaced(store._engine, "get_all", lambda keys: [None] * len(keys)):
        copy(store)
