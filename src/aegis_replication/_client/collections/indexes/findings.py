"""The comparison of records with their entries."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from aegis_replication._client.collections.indexes.cleanup import find_stale
from aegis_replication._client.collections.indexes.layout import EXPIRING, StoredIndex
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
    source: Any,
    index: StoredIndex,
    records: Iterable[KeyValue | None],
    assumed: Mapping[bytes, bytes] | None = None,
    *,
    are_marked: bool = False,
) -> Findings:
    """Compare `records` with their entries in `source`, which is a transaction, a snapshot or a LiveReads.

    `assumed` names the owners of absent entries that an earlier comparison has found missing. If the records
    `are_marked`, no expiring entry is trusted: one commit may have written it, and then rewritten its record.
    """
    found, wanted, versions = Findings({}, {}, {}), {}, {}
    for each in filter(None, records):
        try:
            wanted[each.key], versions[each.key] = index.stored_entry_of(each), each.version
        except InvalidValue as error:
            found.invalid[each.key] = error
    stored = [*await source.get_many([*wanted.values()])]
    for position, (key, entry) in enumerate(wanted.items()) if assumed else ():
        if stored[position] is None and (owner := (assumed or {}).get(entry, key)) != key:
            stored[position] = KeyValue(entry, index.value_of(owner), 0)
    foreign = [held for key, held in zip(wanted, stored, strict=True) if held and index.owner_of(held) != key]
    stale = {*await find_stale(source, index, foreign)}
    for held in stored:  # a record that was rewritten without its expiring entry may outlive that entry
        version = versions.get(index.owner_of(held)) if held and held.value[:1] == EXPIRING else None
        if version is not None and (are_marked or version != held.version):
            stale.add(held.key)
    owners = {held.key: index.owner_of(held) for held in stored if held and held.key not in stale}
    for key, entry in wanted.items():
        if entry not in owners:
            owners[entry], found.missing[key] = key, entry
        elif owners[entry] != key:
            found.duplicates[key] = owners[entry]
    return found
