"""Mutants of the disk store: checkpoints, undo records, installed snapshots, and the tables that splits share."""

from collections.abc import Iterable, Iterator
from typing import Any

from aegis_replication._base.ids import GroupId
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead
from aegis_replication.state_machine._references import Layers, Reference
from aegis_replication.state_machine.store import Row
from aegis_replication.storage._disk_store import tables
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage._disk_store.engine import Write
from aegis_replication.storage._disk_store.node_state import DiskState
from aegis_replication.storage._disk_store.table_space import TableSpace


def _write_header_later(write: Any, space: TableSpace, table: int, writes: Iterable[Write], **changes: int) -> Any:
    space.is_refusing_writes = space.is_refusing_writes or not space.engine.write(list(writes))
    return write(space, table, (), **changes)


def _expose_half_restored_rows(store: DiskStore, pieces: Iterable[list[Row]]) -> Iterator[None]:
    store._replace_contents(0, Layers(), 0, 0)
    for rows in pieces:
        for row in rows:
            yield
            store.put(row[0], row[1:])


def _drop_undo_records_early(begun: Any, space: TableSpace, group: GroupId, references: list[Reference]) -> None:
    begun(space, group, references)
    space.on_checkpoint_durable(group)


def _never_freeze(write: Any, space: TableSpace, table: int, writes: Iterable[Write], **changes: int) -> Any:
    return write(space, table, writes, **changes | {"is_frozen": False})


def _omit_write_from_split_totals(change: Any, store: DiskStore, key: bytes, before: bytes, after: bytes) -> None:
    """Write a row without telling the running count."""
    tally, store._tally = store._tally, None
    change(store, key, before, after)
    store._tally = tally


def _mutant(name: str, leaves_out: str, patch: Patch, scenario: str = "disk-store") -> Mutant:
    return Mutant(name, leaves_out, (patch,), scenario=scenario)


DISK_STORE_MUTANTS = (
    _mutant(
        "log_truncated_before_store_flush",
        "the log is truncated at the applied position, although the store hasn't flushed that far",
        instead(DiskState, "flush", lambda state: None),
    ),
    _mutant(
        "store_position_outside_batch",
        "a table's position is written after its rows, in a batch of its own",
        around(TableSpace, "write", _write_header_later),
    ),
    _mutant(
        "store_not_rolled_back",
        "a restart replays the log onto rows that are ahead of the checkpoint",
        instead(tables, "undo_records", lambda engine, headers, reference: iter(())),
    ),
    _mutant(
        "undo_dropped_early",
        "undo records are deleted before the checkpoint that supersedes them is durable",
        around(TableSpace, "on_checkpoint_begun", _drop_undo_records_early),
    ),
    _mutant(
        "half_installed_snapshot_served",
        "the rows of a snapshot become visible while it is being installed",
        instead(DiskStore, "restore", _expose_half_restored_rows),
    ),
    _mutant(
        "slow_read_causes_election",
        "followers wait no longer for a leader with the disk store than for any other",
        instead(ReplicaState, "timeout_for", lambda state, peer, configured_ms: configured_ms),
    ),
    _mutant(
        "parent_overwrites_child",
        "a shard that restarts from before its split rolls back the table that the new shard reads",
        around(TableSpace, "write", _never_freeze),
        "disk-store-shards",
    ),
    _mutant(
        "split_totals_miss_writes",
        "the totals of a split lack the writes that were applied while its rows were counted",
        around(DiskStore, "_change", _omit_write_from_split_totals),
        "disk-store-shards",
    ),
)
