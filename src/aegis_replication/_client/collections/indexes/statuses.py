"""How writers learn the status of an index, and whether a marked record has the unique value that they want."""

from collections.abc import Iterable
from functools import partial

from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.maintenance import repair_in_background
from aegis_replication._client.collections.indexes.marked import MarkedRecords
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication.errors import Conflict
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


def status_key_in(tx: Transaction, indexes: IndexSet, index: StoredIndex, keys: Iterable[bytes]) -> bytes:
    """Return the one status key of `index` that `tx` reads. The first call chooses it beside `keys`."""
    chosen = tx._index_upkeep().status_keys
    return chosen.get(index.base) or chosen.setdefault(index.base, status_key_beside(indexes, index, keys))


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


async def read_marked(tx: Transaction, indexes: IndexSet, index: StoredIndex, *, is_validated: bool) -> None:
    """Give `tx` the marked records of a unique index. If `is_validated`, its commit reads them again.

    A commit can't depend on the marks themselves, or every bypassing write would abort it.
    """
    upkeep = tx._index_upkeep()
    upkeep.marked[index.base] = await _keys_by_entry(tx, indexes, index)
    if is_validated:
        upkeep.validators[index.base] = partial(_validate, tx, indexes, index)


async def _validate(tx: Transaction, indexes: IndexSet, index: StoredIndex) -> None:
    """Raise Conflict if a bypassing write has stored a unique value since `tx` checked it."""
    assert tx._upkeep is not None, "a transaction validates an index that it hasn't used"
    checked, taken = tx._upkeep.marked[index.base], tx._upkeep.taken.get(index.base)
    now = await _keys_by_entry(tx, indexes, index) if taken else {}
    for entry in now.keys() & (taken or ()):
        for key in now[entry]:
            if key not in checked.get(entry, ()) and key not in tx._written:
                raise Conflict(key)


async def _keys_by_entry(tx: Transaction, indexes: IndexSet, index: StoredIndex) -> dict[bytes, list[bytes]]:
    """Return the keys of the marked records by their entries, within the timeout of `tx`."""
    client = indexes.client
    records = MarkedRecords(index, LiveReads(client, deadline_in(client._seconds(tx._time_left()))))
    return await records.keys_by_entry(await records.marks())
