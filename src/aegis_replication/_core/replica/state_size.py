"""The size of a machine's data, from running totals. Its fall between two moments shows how much was deleted."""

from typing import Final

from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication._keys.store.persistent import PersistentStore

_ROW_OVERHEAD_BYTES: Final = 8  # of a row's encoding in a snapshot


def data_bytes(parts: MachineParts, store: PersistentStore | None) -> int:
    """Return the size of the keys, instances, history and results in a machine whose disk store is `store`.

    The state of a program's own machine is opaque, and counts as 0.
    """
    size_bytes = 0 if parts.sessions is None else parts.sessions.result_bytes
    if (key_value := parts.keys) is None:
        return size_bytes
    tables = key_value.instances.tables.values()
    for rows in (key_value.store, *(table.rows for table in tables)):
        if isinstance(rows, MemoryStore):
            size_bytes += rows.size_bytes + _ROW_OVERHEAD_BYTES * len(rows)
    size_bytes += sum(instance.size_bytes for table in tables for _, instance in table.residents())
    size_bytes += 0 if key_value.tracked is None else key_value.tracked.history.size_bytes
    return size_bytes + (0 if store is None else store.total_bytes)
