"""Support for a program's own store that has only the reads, writes, `snapshot` and `restore` of OrderedStore."""

from typing import Any, Final

from aegis_replication._keys.store.memory import MemoryStore
from aegis_replication.state_machine.store import OrderedStore

_BASIC_METHOD_NAMES: Final = (
    "get",
    "keys",
    "items",
    "count",
    "put",
    "put_all",
    "delete",
    "delete_first",
    "snapshot",
    "restore",
)


def as_ordered_store(store: Any) -> OrderedStore:
    """Return `store` if it implements all of OrderedStore, or else a wrapper that adds the other operations."""
    is_complete = getattr(type(store), "split_off", OrderedStore.split_off) is not OrderedStore.split_off
    return store if is_complete else _BasicStoreAdapter(store)


class _BasicStoreAdapter(MemoryStore):
    """MemoryStore's derived operations on the basic methods of another store. Its own containers stay empty."""

    counts_by_scanning = True

    def __init__(self, store: Any) -> None:
        super().__init__()
        self._store = store
        for name in _BASIC_METHOD_NAMES:
            setattr(self, name, getattr(store, name, None))

    def __len__(self) -> int:
        return len(self._store)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)
