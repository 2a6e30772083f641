"""The comparison of records with their entries."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from aegis_replication._client.collections.indexes.cleanup import find_stale
from aegis_replication._client.collections.indexes.layout import EXPIRING, StoredIndex
from aegis_replication._client.collections.indexes.sources import Keys
from aegis_replication.errors import InvalidValue
from aegis_replication.state_machine.commands import KeyValue


class Findings(NamedTuple):
    """The records without a proper entry, by their stored keys."""

    missing: dict[bytes, bytes]  # with the entry that can be added
    duplicates: dict[bytes, bytes]  # with the key of the record that has, or can get, the unique entry
    invalid: dict[bytes, InvalidValue]

    @property
    def keys(self) -> list[bytes]:
        """The keys of all these records, in order."""
        return sorted([*self.missing, *self.duplicates, *self.invalid])


async def examine(
    source: Keys,
    index: StoredIndex,
    records: Iterable[KeyValue | None],
    assumed: Mapping[bytes, bytes] | None = None,
    *,
    are_marked: bool = False,
) -> Findings:
    """Compare `records` with their entries in `source`.

    `assumed` names the owners of the entries that an earlier comparison has found missing. If the records
    `are_marked`, no expiring entry is trusted: one commit may have written it, and then rewritten its record.
    """
    found, wanted, versions = Findings({}, {}, {}), {}, {}
    for each in filter(None, records):
        try:
            wanted[each.key], versions[each.key] = index.stored_entry_of(each), each.version
        except InvalidValue as error:
            found.invalid[each.key] = error
    entries = await _held_entries(source, index, wanted, assumed or {})
    for held in [each for each in entries.values() if each.value[:1] == EXPIRING]:
        version = versions.get(index.owner_of(held))
        # A record that was rewritten without its expiring entry may outlive that entry.
        if version is not None and (are_marked or version != held.version):
            del entries[held.key]
    holders = {entry: index.owner_of(held) for entry, held in entries.items()}
    for key, entry in wanted.items():
        if entry not in holders:
            holders[entry], found.missing[key] = key, entry
        elif holders[entry] != key:
            found.duplicates[key] = holders[entry]
    return found


async def _held_entries(
    source: Keys, index: StoredIndex, wanted: Mapping[bytes, bytes], assumed: Mapping[bytes, bytes]
) -> dict[bytes, KeyValue]:
    """Return those of the entries that the records in `wanted` need which exist, unless another has left them stale."""
    entries, foreign = dict[bytes, KeyValue](), list[KeyValue]()
    for (key, entry), held in zip(wanted.items(), await source.get_many([*wanted.values()]), strict=True):
        is_own = held is not None and index.owner_of(held) == key
        if not is_own and (owner := assumed.get(entry, key)) != key:
            held = KeyValue(entry, index.value_of(owner), 0)
        if held is not None:
            entries[entry] = held
            if index.owner_of(held) != key:
                foreign.append(held)
    stale = {*await find_stale(source, index, foreign)}
    return {entry: held for entry, held in entries.items() if entry not in stale}
