"""Which status key of an index a call reads, and what follows from its value."""

from collections.abc import Iterable

from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.maintenance import repair_in_background
from aegis_replication.state_machine.commands import KeyValue
from aegis_replication.state_machine.index_commands import SEALED, Indexed


def status_key_beside(indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes]) -> bytes:
    """Return a status key in the shard of one of `keys` if possible, so that their commit needs no further shard."""
    client, known = indexes.client, index.known
    if client._routes.map is None or client._key_router is None:
        return index.status_keys[0]
    layout = client._key_router.layout
    if known.copies[0] is not layout:
        known.copies = layout, {layout.id_of(key): key for key in index.status_keys}
    for key in keys:
        if copy := known.copies[1].get(layout.id_of(key)):
            return copy
    chosen: bytes = client._random.choice(index.status_keys)
    return chosen


def learn_status(indexes: IndexSet, index: StoredIndex, status: KeyValue | None) -> None:
    """Remember a status that was read, and start a repair if the index needs one."""
    index.known.learn(status.value if status else None)
    if status is not None and index.known.state != SEALED:
        repair_in_background(indexes, index)


def maintained(indexes: IndexSet, key: bytes) -> Indexed | None:
    """Return the operation that keeps a write of `key` from being marked, if the cluster is known to take it."""
    for index in indexes.declared:
        if index.known.state:
            return Indexed(key, len(indexes.schema.prefix), indexes.names)
    return None
