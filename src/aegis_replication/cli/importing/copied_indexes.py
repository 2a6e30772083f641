"""Check an index that was copied from an export. An export is not a snapshot, so its ready keys prove nothing."""

from collections import defaultdict

from aegis_replication.cli.importing.index_search import Index
from aegis_replication.cli.importing.keys import EXPIRY_TOLERANCE_MS, CurrentKeys
from aegis_replication.cli.importing.records import is_scalar, matching


async def unchecked_records(index: Index, keys: CurrentKeys) -> list[bytes] | None:
    """Return the records whose entries can't be compared with their value, or None if any lacks a current entry."""
    entries, unchecked = defaultdict[bytes, dict[bytes, int]](dict), []
    async for entry, entry_expires_ms in keys.scan(index.base + b"e"):
        entries[index.owner_of(entry.value)][entry.key] = entry_expires_ms
    async for record, expires_ms in keys.scan(index.prefix):
        lasting = [
            entry
            for entry, until_ms in entries.pop(record.key, {}).items()
            if not until_ms or 0 < expires_ms <= until_ms + EXPIRY_TOLERANCE_MS
        ]
        if (found := matching(index, record.key, record.value, lasting)) is None:
            unchecked.append(record.key)
        elif not (found or is_scalar(record.value)):
            return None
    return unchecked
