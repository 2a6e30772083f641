"""The size of a machine's data, from running totals. Its fall between two moments shows how much was deleted."""

from typing import Final

from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine._persistent import PersistentStore

_ROW_OVERHEAD_BYTES: Final = 8  # of a row's encoding in a snapshot


def keys_bytes(key_value: KeyValueMachine, store: PersistentStore | None) -> int:
    """Return the size of the keys, instances and history in a machine whose disk store is `store`."""
    size_bytes = 0
    tables = key_value.instances.tables.values()
    for rows in (key_value.store, *(table.rows for table in tables)):
        if isinstance(rows, MemoryStore):
            size_bytes += rows.size_bytes + _ROW_OVERHEAD_BYTES * len(rows)
    size_bytes += sum(instance.size_bytes for table in tables for _, instance in table.residents())
    size_bytes += 0 if key_value.tracked is None else key_value.tracked.history.size_bytes
    return size_bytes + (0 if store is None else store.total_bytes)
